//! Runs of `evershard-chaos` that come to no report, because there is no cluster to break: none may leave the report of another.
//!
//! Not here: runs that do (`tests/cluster/chaos_tool.rs` of the server). These here are also why `cargo nextest run` builds the program anew.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

const REPORT: [&str; 3] = ["report.txt", "report.json", "timeline.svg"];
/// Longer than any machine needs.
const PATIENCE: Duration = Duration::from_mins(1);

fn chaos(out: &Path, words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_evershard-chaos"));
    command.args(["run", "--out"]).arg(out).args(words);
    command
}

/// Ends with this code; answers what it says.
fn ends(out: &Path, words: &[&str], code: i32) -> String {
    let output = chaos(out, words).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{said}");
    said
}

fn earlier_report(out: &Path) {
    for name in REPORT {
        fs::write(out.join(name), "{\"verdict\": \"valid\"}").unwrap();
    }
}

fn left_in(out: &Path) -> usize {
    fs::read_dir(out).unwrap().count()
}

#[test]
fn servers_that_end_at_once_leave_no_report_of_an_earlier_run() {
    let out = tempfile::tempdir().unwrap();
    earlier_report(out.path());
    let others = out.path().join("notes.txt");
    fs::write(&others, "valid").unwrap();
    let said = ends(out.path(), &["--evershard", "/bin/false"], 3);
    assert!(said.contains("ended by itself: exit status: 1"), "{said}");
    for name in REPORT {
        assert!(!out.path().join(name).exists(), "{name}");
    }
    assert!(others.exists(), "it is none of the tool's");
}

#[test]
fn a_run_that_nobody_listens_to_ends_as_any_other() {
    let out = tempfile::tempdir().unwrap();
    let deaf = File::options().write(true).open("/dev/full").unwrap();
    let ended = chaos(out.path(), &["--evershard", "/bin/false"]).stderr(deaf).status().unwrap();
    assert_eq!(ended.code(), Some(3), "a panic ends with 101");
}

#[test]
fn a_folder_in_which_another_run_reports_is_left_alone() {
    let out = tempfile::tempdir().unwrap();
    earlier_report(out.path());
    let other = File::open(out.path()).unwrap();
    other.try_lock().unwrap();
    let said = ends(out.path(), &["--evershard", "/bin/false"], 3);
    assert!(said.contains("another run"), "{said}");
    assert_eq!(left_in(out.path()), REPORT.len());
}

#[test]
fn a_fault_that_needs_more_servers_is_refused_before_anything_begins() {
    let out = tempfile::tempdir().unwrap();
    earlier_report(out.path());
    let run = ["--evershard", "/bin/false", "--nodes", "1", "--replicas", "1", "--faults", "partition"];
    let said = ends(out.path(), &run, 2);
    assert!(said.contains("partition"), "{said}");
    assert_eq!(left_in(out.path()), REPORT.len());
}

#[test]
fn a_run_that_is_ended_while_its_servers_start_leaves_nothing() {
    for signal in [libc::SIGTERM, libc::SIGHUP] {
        leaves_nothing(signal);
    }
}

fn leaves_nothing(signal: i32) {
    let (out, scripts) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    // The first word that servers are given is `server`: for a shell that is a script, and this one never becomes ready.
    fs::write(scripts.path().join("server"), "exec sleep 600\n").unwrap();
    let mut command = chaos(out.path(), &["--evershard", "/bin/sh"]);
    command.current_dir(scripts.path()).stdout(Stdio::null()).stderr(Stdio::piped());
    // SAFETY: signal takes two numbers and is async-signal-safe.
    unsafe {
        command.pre_exec(|| {
            // These tests may run under `nohup`, which has it ignored.
            libc::signal(libc::SIGHUP, libc::SIG_DFL);
            Ok(())
        });
    }
    let running = command.spawn().unwrap();
    let deadline = Instant::now() + PATIENCE;
    while left_in(out.path()) == 0 {
        assert!(Instant::now() < deadline, "it never made a folder for its servers");
        sleep(Duration::from_millis(5));
    }
    let process = i32::try_from(running.id()).unwrap();
    // SAFETY: kill(2) takes no pointers; the child was not reaped yet, so the number is its own.
    let sent = unsafe { libc::kill(process, signal) };
    assert_eq!(sent, 0, "{}", std::io::Error::last_os_error());
    let output = running.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{said}");
    assert!(said.contains("interrupted"), "{said}");
    assert_eq!(left_in(out.path()), 0, "the servers' folder is gone");
}
