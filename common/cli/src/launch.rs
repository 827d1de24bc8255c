//! Starts and signals local servers, for `evershard dev`, `evershard-chaos` and the cluster tests.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// Makes an `evershard server` command listen on loopback, keep its data in `dir/data` and append its output to
/// `dir/log`. Fails if the log cannot be opened.
pub fn configure_node(
    command: &mut Command,
    node: u64,
    [grpc_port, http_port]: [u16; 2],
    advertise: &str,
    peers: &str,
    dir: &Path,
) -> io::Result<()> {
    let log = OpenOptions::new().create(true).append(true).open(dir.join("log"))?;
    command
        .args(["--node-id", &node.to_string()])
        .args(["--listen", &format!("127.0.0.1:{grpc_port}")])
        .args(["--advertise", advertise])
        .args(["--http", &format!("127.0.0.1:{http_port}")])
        .arg("--data")
        .arg(dir.join("data"))
        .args(["--peers", peers])
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    Ok(())
}

/// Makes the kernel kill the child when the thread that spawns it ends, so spawn from a lasting thread such as
/// `main`. The child gets its own process group, so that Ctrl-C reaches only the parent.
pub fn tie_to_this_thread(command: &mut Command) {
    let parent = std::process::id();
    // SAFETY: prctl, getppid and _exit are async-signal-safe and get no pointers. The closure does not allocate.
    unsafe {
        command.process_group(0).pre_exec(move || {
            if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) != 0 {
                return Err(io::Error::last_os_error());
            }
            // The parent may have died before the prctl.
            if u32::try_from(libc::getppid()) != Ok(parent) {
                libc::_exit(1);
            }
            Ok(())
        });
    }
}

/// Sends a signal. The process must not have been reaped, because its id may then be reused.
pub fn send_signal(pid: impl TryInto<i32>, signal: i32) -> io::Result<()> {
    let pid = pid.try_into().map_err(|_| io::ErrorKind::InvalidInput)?;
    // SAFETY: kill(2) takes no pointers.
    if unsafe { libc::kill(pid, signal) } == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
