//! The live view: faults, leaders, pushes, retries and the longest gap, on a terminal; lines now and then elsewhere. All of it on stderr.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

pub(crate) use evershard_cli::terminal::say;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use parking_lot::Mutex;

use crate::fault::Fault;
use crate::history::Sample;

/// Without a terminal the state is told so often.
const TELL_EVERY_S: f64 = 15.0;

/// What is shown at one moment.
#[derive(Debug)]
pub(crate) struct State<'a> {
    pub(crate) elapsed: Duration,
    pub(crate) pushes: u64,
    pub(crate) retries: u64,
    pub(crate) sample: &'a Sample,
    pub(crate) happened: &'a BTreeMap<Fault, u64>,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct View {
    bars: Option<Bars>,
    /// When the state was last told, in seconds.
    told_s: Mutex<f64>,
}

#[derive(Debug)]
struct Bars {
    all: MultiProgress,
    time: ProgressBar,
    lines: [ProgressBar; 3],
}

impl View {
    pub(crate) fn new(time: Duration) -> Self {
        let bars = std::io::stderr().is_terminal().then(|| Bars::new(time));
        View { bars, told_s: Mutex::new(0.0) }
    }

    /// Something happened.
    pub(crate) fn tell(&self, elapsed: Duration, what: &str) {
        let line = format!("{:>7.1} s  {what}", elapsed.as_secs_f64());
        match &self.bars {
            // A terminal that is gone needs no lines.
            Some(bars) => drop(bars.all.println(line)),
            None => say(line),
        }
    }

    pub(crate) fn show(&self, state: &State<'_>) {
        let [faults, leaders, pushes] = lines(state);
        if let Some(bars) = &self.bars {
            bars.time.set_position(state.elapsed.as_secs());
            for (bar, line) in bars.lines.iter().zip([faults, leaders, pushes]) {
                bar.set_message(line);
            }
            return;
        }
        let now_s = state.elapsed.as_secs_f64();
        let mut told_s = self.told_s.lock();
        if now_s - *told_s >= TELL_EVERY_S {
            *told_s = now_s;
            say(format_args!("{now_s:>7.1} s  {pushes}; {leaders}"));
        }
    }

    /// Nothing stays on the screen but what was told.
    pub(crate) fn close(&self) {
        if let Some(bars) = &self.bars {
            // A terminal that is gone is cleared.
            let _ = bars.all.clear();
        }
    }
}

impl Bars {
    fn new(time: Duration) -> Self {
        let all = MultiProgress::new();
        let bar = all.add(ProgressBar::new(time.as_secs().max(1)));
        if let Ok(style) = ProgressStyle::with_template("{bar:40} {elapsed_precise}") {
            bar.set_style(style);
        }
        let line = || {
            let line = all.add(ProgressBar::new_spinner());
            if let Ok(style) = ProgressStyle::with_template("{msg}") {
                line.set_style(style);
            }
            line
        };
        let lines = [line(), line(), line()];
        Bars { all, time: bar, lines }
    }
}

/// Faults, leaders, pushes.
fn lines(state: &State<'_>) -> [String; 3] {
    let faults: Vec<String> =
        state.happened.iter().map(|(fault, times)| format!("{fault} {times}")).collect();
    let servers = state.sample.servers.iter();
    let leaders: Vec<String> = servers.map(|(node, server)| format!("{node}: {}", server.leads)).collect();
    let rate = state.sample.pushes as f64 / state.sample.seconds.max(0.001);
    [
        format!("faults   {}", if faults.is_empty() { "none yet".to_owned() } else { faults.join(", ") }),
        format!("leaders  by server {}", leaders.join(", ")),
        format!(
            "pushes   {} acknowledged, {rate:.0} a second; {} retries; longest {:.0} ms",
            state.pushes,
            state.retries,
            state.sample.longest_s * 1000.0
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::ServerSample;

    #[test]
    fn a_look_tells_faults_leaders_and_pushes() {
        let servers = BTreeMap::from([
            (1, ServerSample { leads: 3, ..ServerSample::default() }),
            (3, ServerSample { leads: 1, ..ServerSample::default() }),
        ]);
        let sample = Sample { seconds: 2.0, pushes: 500, longest_s: 0.25, servers, ..Sample::default() };
        let happened = BTreeMap::from([(Fault::Kill, 2), (Fault::CutClients, 1)]);
        let elapsed = Duration::from_secs(9);
        let state = State { elapsed, pushes: 1234, retries: 7, sample: &sample, happened: &happened };
        let [faults, leaders, pushes] = lines(&state);
        assert!(faults.ends_with("kill 2, cut-clients 1"), "{faults}");
        assert!(leaders.ends_with("1: 3, 3: 1"), "{leaders}");
        assert!(pushes.ends_with("1234 acknowledged, 250 a second; 7 retries; longest 250 ms"), "{pushes}");
    }
}
