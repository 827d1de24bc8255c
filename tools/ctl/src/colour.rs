//! Colours on stdout: on a terminal, unless `NO_COLOR` is set or `--color never` says so.
//!
//! Invariant: without colours not one escape sequence is printed.
//!
//! Not here: what the help looks like (clap keeps to the same rules).

use std::io::{IsTerminal, stdout};
use std::sync::atomic::{AtomicBool, Ordering};

use clap::ValueEnum;
use comfy_table::Color;

/// Decided once, when the command line is read.
static IS_ON: AtomicBool = AtomicBool::new(false);

/// When there are colours.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum When {
    /// On a terminal, unless `NO_COLOR` is set.
    #[default]
    Auto,
    /// Always, including in files and pipes.
    Always,
    /// Never.
    Never,
}

/// Decides for this process.
pub(crate) fn choose(when: When) {
    let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let is_on = match when {
        When::Auto => {
            let is_dumb = std::env::var_os("TERM").is_some_and(|terminal| terminal == "dumb");
            stdout().is_terminal() && !is_set("NO_COLOR") && !is_dumb
        }
        When::Always => true,
        When::Never => false,
    };
    IS_ON.store(is_on, Ordering::Relaxed);
    // It has a mind of its own about `NO_COLOR`.
    crossterm::style::force_color_output(is_on);
}

pub(crate) fn is_on() -> bool {
    IS_ON.load(Ordering::Relaxed)
}

/// What a text means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tone {
    /// Nothing to see.
    Plain,
    /// As it should be.
    Good,
    /// On its way, or worth a look.
    Warning,
    /// Somebody must do something.
    Bad,
}

impl Tone {
    /// Of the state of a node, a job or a worker.
    pub(crate) fn of_state(state: &str) -> Self {
        match state {
            "up" | "running" | "live" => Tone::Good,
            "starting" | "draining" | "absent" | "not ready" => Tone::Warning,
            "down" | "dead" | "stalled" | "aborted" | "expired" | "denied" => Tone::Bad,
            _ => Tone::Plain,
        }
    }

    /// Of a list of replicas, by the worst of them.
    pub(crate) fn of_replicas(replicas: &str) -> Self {
        let has = |words: &[&str]| words.iter().any(|word| replicas.contains(word));
        if has(&["quarantined", "unreachable", "missing", "stopped"]) {
            Tone::Bad
        } else if has(&["starting", "candidate", "learner"]) {
            Tone::Warning
        } else {
            Tone::Plain
        }
    }

    pub(crate) fn colour(self) -> Option<Color> {
        match self {
            Tone::Plain => None,
            Tone::Good => Some(Color::Green),
            Tone::Warning => Some(Color::Yellow),
            Tone::Bad => Some(Color::Red),
        }
    }

    /// The text in its colour, if there are any.
    pub(crate) fn paint(self, text: &str) -> String {
        let code = match self {
            Tone::Plain => return text.to_owned(),
            Tone::Good => 32,
            Tone::Warning => 33,
            Tone::Bad => 31,
        };
        if is_on() { format!("\x1b[{code}m{text}\x1b[39m") } else { text.to_owned() }
    }
}
