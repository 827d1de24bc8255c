//! Gives each simulated server its own metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use evershard_telemetry::build_recorder;
use metrics::{
    Counter, Gauge, Histogram, Key, KeyName, Metadata, NoopRecorder, Recorder, SharedString, Unit,
};
use metrics_exporter_prometheus::{BuildError, PrometheusHandle, PrometheusRecorder};
use parking_lot::RwLock;

use crate::kernel::{self, ProcessId};

static RECORDERS: RwLock<BTreeMap<ProcessId, Arc<PrometheusRecorder>>> = RwLock::new(BTreeMap::new());

/// Call it before the simulation starts.
pub(crate) fn install() -> Result<(), Box<dyn std::error::Error>> {
    // The first recorder calibrates a clock against the CPU's, with a different number of calls each time.
    build_recorder()?;
    Ok(metrics::set_global_recorder(PerProcess).map_err(|error| error.to_string())?)
}

/// Creates the recorder of the calling process.
pub(crate) fn create() -> Result<PrometheusHandle, BuildError> {
    let recorder = build_recorder()?;
    let handle = recorder.handle();
    RECORDERS.write().insert(kernel::process(), Arc::new(recorder));
    Ok(handle)
}

fn with<T>(record: impl FnOnce(&dyn Recorder) -> T) -> T {
    let own = RECORDERS.read().get(&kernel::process()).cloned();
    record(own.as_deref().map_or(&NoopRecorder, |own| own))
}

struct PerProcess;

impl Recorder for PerProcess {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        with(|own| own.register_counter(key, metadata))
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        with(|own| own.register_gauge(key, metadata))
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        with(|own| own.register_histogram(key, metadata))
    }
}
