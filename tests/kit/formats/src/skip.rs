//! Tests that need what a machine may not have (root, a loop device, a memory cgroup): they say why they were skipped, and pass.
//!
//! Not here: whether it can be had; each test tries.

use std::fmt::Display;
use std::fs::File;
use std::io::Write;

/// Names a file that hears of every test that was skipped: the output of tests that pass is seen by nobody. `make test` and `make chaos`
/// tell what is in it.
const LIST: &str = "EVERSHARD_TEST_SKIPPED";

/// Says why the test that runs is skipped; whoever calls it returns.
///
/// # Panics
/// When there is a list, and it cannot be written.
pub fn skipped(why: impl Display) {
    // What other programs complain of has several lines.
    let why = why.to_string().split_whitespace().collect::<Vec<&str>>().join(" ");
    eprintln!("skipped: {why}");
    let Some(list) = std::env::var_os(LIST) else { return };
    // Beside options, the test's name is all that nextest gives its program.
    let test = std::env::args().skip(1).find(|word| !word.starts_with('-')).unwrap_or_default();
    let mut list = File::options().create(true).append(true).open(list).expect("the list of skipped tests");
    // At once: others write too.
    list.write_all(format!("{test}: {why}\n").as_bytes()).expect("the list of skipped tests");
}
