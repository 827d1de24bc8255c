//! Keeps the command of `--train` from its own cluster and checkpoint targets, and restores the files that it changes.
//!
//! `check_resume` uses the same directory, which `python/evershard/_sandbox/sandbox.py` describes.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use evershard_cli::launch::send_signal;
use evershard_security::Credentials;
use serde_json::json;

use crate::view::say;

macro_rules! startup {
    ($name:literal) => {
        ($name, include_str!(concat!("../../../python/evershard/_sandbox/startup/", $name)))
    };
}

const MODULES: [(&str, &str); 4] = [
    startup!("sitecustomize.py"),
    startup!("evershard_test_guard.py"),
    startup!("evershard_test_files.py"),
    startup!("evershard_test_launchers.py"),
];
const VARIABLE: &str = "EVERSHARD_TEST_RESUME";
/// An invalid namespace, which stops releases that ignore [`VARIABLE`].
const TRIPWIRE: &str = "this-Evershard-is-older-than-the-test!";
const KILL_TIMEOUT: Duration = Duration::from_mins(1);

/// Dropping it ends the command's processes, and restores and lists its files.
#[derive(Debug)]
pub(crate) struct Sandbox {
    dir: PathBuf,
}

impl Sandbox {
    pub(crate) fn create() -> io::Result<Self> {
        let private = Permissions::from_mode(0o700);
        let dir = tempfile::Builder::new().prefix("evershard-check-").permissions(private).tempdir()?;
        let sandbox = Sandbox { dir: dir.keep().canonicalize()? };
        for name in ["files", "startup"] {
            fs::create_dir(sandbox.dir.join(name))?;
        }
        for (name, text) in MODULES {
            fs::write(sandbox.dir.join("startup").join(name), text)?;
        }
        say(format_args!("{}", startup!("limits.txt").1.trim_end()));
        Ok(sandbox)
    }

    /// Makes `command` use this cluster, whichever it names.
    pub(crate) fn redirect(
        &self,
        command: &mut Command,
        endpoints: &str,
        access: &Credentials,
    ) -> io::Result<()> {
        let escape = |byte: &u8| match byte {
            b'/' | b'-' | b'.' | b'_' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => {
                char::from(*byte).to_string()
            }
            _ => format!("%{byte:02X}"),
        };
        let absolute =
            |path: &Option<PathBuf>| Some(std::path::absolute(path.as_ref()?).ok()?.display().to_string());
        let cluster = json!({
            "endpoints": Vec::from_iter(endpoints.split(',')),
            "credentials": {
                "tls_ca": absolute(&access.ca_file),
                "token": access.token,
                "token_file": absolute(&access.token_file),
            },
            "url": format!("file://{}", String::from_iter(self.dir.as_os_str().as_bytes().iter().map(escape))),
        });
        fs::write(self.dir.join("cluster.json"), cluster.to_string())?;
        let inherited = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let mut modules = self.dir.join("startup").into_os_string();
        if let Some(others) = inherited("PYTHONPATH") {
            modules.push(":");
            modules.push(others);
        }
        let namespace = inherited("EVERSHARD_NAMESPACE").unwrap_or_else(|| TRIPWIRE.into());
        command.env(VARIABLE, &self.dir).env("PYTHONPATH", modules).env("EVERSHARD_NAMESPACE", namespace);
        Ok(())
    }

    /// Those that have inherited this sandbox. The ranks of torchrun are outside the command's process group.
    fn processes(&self) -> io::Result<Vec<u32>> {
        let mark = [VARIABLE.as_bytes(), b"=", self.dir.as_os_str().as_bytes()].concat();
        let is_inside = |pid: &u32| {
            fs::read(format!("/proc/{pid}/environ"))
                .is_ok_and(|all| all.split(|byte| *byte == 0).any(|one| one == mark))
        };
        let all = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        Ok(all.filter(is_inside).collect())
    }

    fn restore(&self) -> io::Result<()> {
        let deadline = Instant::now() + KILL_TIMEOUT;
        while let found @ [_, ..] = self.processes()?.as_slice() {
            if Instant::now() > deadline {
                return Err(io::Error::other(format!("the processes {found:?} have survived SIGKILL")));
            }
            for pid in found {
                // It may have ended meanwhile.
                let _ = send_signal(*pid, libc::SIGKILL);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        // The first process that saves a file leaves this link.
        let Ok(python) = fs::read_link(self.dir.join("files/python")) else { return Ok(()) };
        // Its own process group keeps Ctrl-C from it.
        let done = Command::new(python).arg("-I").arg(self.restorer()).process_group(0).output()?;
        say(format_args!("{}", String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).trim_end()));
        if done.status.success() { Ok(()) } else { Err(io::Error::other(done.status.to_string())) }
    }

    fn restorer(&self) -> PathBuf {
        self.dir.join("startup/evershard_test_files.py")
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        match self.restore() {
            // Only temporary files are left.
            Ok(()) => drop(fs::remove_dir_all(&self.dir)),
            Err(error) => say(format_args!(
                "evershard-chaos: cannot restore the training program's files ({error}): fix that, and run `python {}`",
                self.restorer().display()
            )),
        }
    }
}
