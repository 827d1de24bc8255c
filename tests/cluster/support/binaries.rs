//! The programs of this build, as users start them.

use std::path::PathBuf;
use std::process::Command;

/// `evershard`.
pub(crate) fn evershard() -> Command {
    Command::new(server_binary())
}

pub(crate) fn server_binary() -> PathBuf {
    binary_of("evershard")
}

/// `evershardctl` of the same build.
pub(crate) fn ctl_binary() -> PathBuf {
    binary_of("evershardctl")
}

/// `evershard-doctor` of the same build.
pub(crate) fn doctor_binary() -> PathBuf {
    binary_of("evershard-doctor")
}

/// `evershard-chaos` of the same build.
pub(crate) fn chaos_binary() -> PathBuf {
    binary_of("evershard-chaos")
}

/// Cargo does not build other packages' programs for this one. `make test` and `make one` do.
fn binary_of(package: &str) -> PathBuf {
    let test = std::env::current_exe().expect("the test's own path");
    // The programs are in the profile's directory, and the tests are somewhere below it.
    let binary = test.ancestors().map(|directory| directory.join(package)).find(|path| path.is_file());
    binary.unwrap_or_else(|| panic!("{package} is missing: run `make one IN=tests/cluster`"))
}
