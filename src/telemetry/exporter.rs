//! Records metrics and renders them in Prometheus text format.

use std::sync::Arc;
use std::time::Duration;

use evershard_process::stderr;
use evershard_process::ticker::sleep_unless;
use metrics_exporter_prometheus::{
    BuildError, Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder,
};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::metric_definitions;

const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
/// A scrape waits this long for fresh gauges. Sampling can block on a stalled disk; the previous values are served then.
const SAMPLE_WITHIN: Duration = Duration::from_millis(500);
const BUCKETS: [f64; 13] =
    [0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.0, 4.0];

/// A node's metrics recorder.
///
/// # Errors
/// The histogram buckets are invalid.
pub fn build_recorder() -> Result<PrometheusRecorder, BuildError> {
    let buckets = Matcher::Suffix("_seconds".into());
    Ok(PrometheusBuilder::new().set_buckets_for_metric(buckets, &BUCKETS)?.build_recorder())
}

/// Installs the process's metrics recorder.
pub fn install_recorder() -> Result<PrometheusHandle, BuildError> {
    let recorder = build_recorder()?;
    let handle = recorder.handle();
    metrics::set_global_recorder(recorder)?;
    metric_definitions::describe();
    Ok(handle)
}

/// Renders what `record` records, without keeping it. For series that must disappear with their subject.
pub fn render_once(record: impl FnOnce()) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, record);
    recorder.handle().render()
}

#[derive(Clone)]
pub struct Exporter {
    handle: PrometheusHandle,
    sampler: Arc<Mutex<dyn FnMut() -> String + Send>>,
}

impl Exporter {
    /// `sample` runs on a blocking thread before each scrape. It updates the gauges that are too costly to keep
    /// current, and returns further series.
    pub fn new(handle: PrometheusHandle, sample: impl FnMut() -> String + Send + 'static) -> Self {
        Exporter { handle, sampler: Arc::new(Mutex::new(sample)) }
    }

    pub async fn scrape(&self) -> String {
        let sampled = async {
            let mut sample = self.sampler.clone().lock_owned().await;
            tokio::task::spawn_blocking(move || (*sample)()).await.ok()
        };
        let further = tokio::time::timeout(SAMPLE_WITHIN, sampled).await.ok().flatten();
        metrics::counter!(metric_definitions::LOG_LINES_DROPPED_TOTAL).absolute(stderr::dropped());
        self.handle.render() + &further.unwrap_or_default()
    }

    /// The recorder buffers every histogram sample until its upkeep runs, whether or not metrics are scraped.
    pub async fn run(self, stop: CancellationToken) {
        while sleep_unless(&stop, UPKEEP_INTERVAL).await {
            self.handle.run_upkeep();
        }
    }
}
