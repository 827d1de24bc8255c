//! Asking before the one command that changes something.

use std::io::{BufRead, IsTerminal, Write, stderr, stdin};

use crate::error::DoctorError;

/// Asks on the terminal; without one the command's `--yes` is needed.
pub(crate) fn confirm(question: &str) -> Result<(), DoctorError> {
    if !stdin().is_terminal() {
        return Err(DoctorError::NotConfirmed { hint: "there is no terminal to ask: pass --yes" });
    }
    let mut talk = stderr();
    write!(talk, "{question} [y/N] ")?;
    talk.flush()?;
    let mut answer = String::new();
    stdin().lock().read_line(&mut answer)?;
    match answer.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(DoctorError::NotConfirmed { hint: "nothing was changed" }),
    }
}
