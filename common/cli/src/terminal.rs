//! Prompts, and output that tolerates a closed pipe (`| head`).

use std::fmt::Display;
use std::io::{self, ErrorKind, IsTerminal, Write, stderr, stdin, stdout};
use std::ops::ControlFlow;

/// Replaces the standard macro, which panics if stderr is closed.
#[macro_export]
macro_rules! eprintln {
    ($($what:tt)*) => {
        $crate::terminal::say(format_args!($($what)*))
    };
}

/// Writes a line to stderr and ignores errors.
pub fn say(what: impl Display) {
    let _ = writeln!(stderr(), "{what}");
}

/// Writes a line to stdout. Returns `Break` if the reader has closed the pipe.
pub fn print_line(text: &str) -> io::Result<ControlFlow<()>> {
    let mut out = stdout().lock();
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(ControlFlow::Break(())),
        other => other.map(ControlFlow::Continue),
    }
}

/// Asks a yes-or-no question. Unless the answer is yes, fails with the error that `declined` makes from a hint.
pub fn confirm<E: From<io::Error>>(question: &str, declined: fn(&'static str) -> E) -> Result<(), E> {
    if !stdin().is_terminal() {
        return Err(declined("there is no terminal to ask: pass --yes"));
    }
    write!(stderr(), "{question} [y/N] ")?;
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    match answer.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(declined("nothing was changed")),
    }
}
