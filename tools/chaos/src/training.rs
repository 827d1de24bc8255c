//! A program of the user's that trains on the cluster while it is broken.
//!
//! It finds the cluster where any client from outside would, says in its exit code whether all was well, and on its last line what came of it.
//!
//! Invariants:
//! - when a run of it is over, so is everything that it started (and that has not left its process group);
//! - however much it says, and however often it runs, little is kept: files with what the latest run said, and the last lines of some runs.
//!
//! Not here: how often it runs, and what its end means (`drill`).

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use evershard_cli::launch::tie_to_this_thread;
use evershard_security::{CA_VARIABLE, Credentials, TOKEN_FILE_VARIABLE, TOKEN_VARIABLE};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::sleep;

use crate::error::ChaosError;
use crate::sandbox::Sandbox;

/// `evershardctl` knows it as well.
const ENDPOINTS: &str = "EVERSHARD_ENDPOINTS";
const POLL: Duration = Duration::from_millis(100);
/// So many completed runs are told of, the latest.
const TOLD_MAX: usize = 1000;
/// Of what a run that failed has said, so many lines of each file are told.
const LINES_TOLD: usize = 10;
/// The last lines are looked for in so much of a file.
const TAIL_BYTES: u64 = 4096;

/// A run that came to its end.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Trained {
    pub(crate) begins_s: f64,
    pub(crate) ends_s: f64,
    /// Its last line on stdout.
    pub(crate) said: String,
}

/// All that did.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Trainings {
    pub(crate) completed: u64,
    pub(crate) latest: VecDeque<Trained>,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Training {
    /// The program, and its arguments.
    words: Vec<String>,
    /// What the latest run said on stdout and stderr.
    out: PathBuf,
    err: PathBuf,
    credentials: Credentials,
    trainings: Mutex<Trainings>,
    /// All runs share it.
    sandbox: Mutex<Option<Sandbox>>,
}

impl Training {
    /// At least one word; what it says goes to files in `dir`.
    pub(crate) fn new(words: &[String], dir: &Path, credentials: Credentials) -> Self {
        Training {
            words: words.to_vec(),
            out: dir.join("training.out"),
            err: dir.join("training.err"),
            credentials,
            trainings: Mutex::default(),
            sandbox: Mutex::default(),
        }
    }

    /// Starts a run. To be called where [`tie_to_this_thread`] says.
    pub(crate) fn start(&self, endpoints: &str) -> Result<Run, ChaosError> {
        let create = |path: &Path| {
            File::create(path).map_err(|source| ChaosError::File {
                action: "create",
                path: path.to_path_buf(),
                source,
            })
        };
        let mut command = Command::new(&self.words[0]);
        command
            .args(&self.words[1..])
            .env(ENDPOINTS, endpoints)
            .stdin(Stdio::null())
            .stdout(create(&self.out)?)
            .stderr(create(&self.err)?);
        let Credentials { ca_file, token, token_file } = &self.credentials;
        command.envs(ca_file.iter().map(|path| (CA_VARIABLE, path)));
        if let (None, Some(path)) = (token, token_file) {
            command.env_remove(TOKEN_VARIABLE).env(TOKEN_FILE_VARIABLE, path);
        }
        let failed = |source| ChaosError::File { action: "write to", path: std::env::temp_dir(), source };
        let mut slot = self.sandbox.lock();
        let sandbox = slot.take().map_or_else(Sandbox::create, Ok).map_err(failed)?;
        slot.insert(sandbox).redirect(&mut command, endpoints, &self.credentials).map_err(failed)?;
        tie_to_this_thread(&mut command);
        let started = command.spawn();
        let child = started.map_err(|source| ChaosError::Train { program: self.words[0].clone(), source })?;
        Ok(Run { child })
    }

    /// Ends what is left of the runs, and restores their files. A concurrent call waits for that.
    pub(crate) fn close(&self) {
        *self.sandbox.lock() = None;
    }

    /// Counts the latest run, and answers what it said in the end.
    pub(crate) fn complete(&self, begins: Duration, ends: Duration) -> String {
        let said = last_lines(&self.out, 1).pop().unwrap_or_default();
        let mut trainings = self.trainings.lock();
        trainings.completed += 1;
        if trainings.latest.len() == TOLD_MAX {
            trainings.latest.pop_front();
        }
        let (begins_s, ends_s) = (begins.as_secs_f64(), ends.as_secs_f64());
        trainings.latest.push_back(Trained { begins_s, ends_s, said: said.clone() });
        said
    }

    /// What is known of the latest run, which failed.
    pub(crate) fn complaint(&self, status: ExitStatus) -> String {
        let mut what = format!("a training run ended with {status}; see {}", self.err.display());
        for line in [&self.out, &self.err].into_iter().flat_map(|file| last_lines(file, LINES_TOLD)) {
            what.push_str("\n  ");
            what.push_str(&line);
        }
        what
    }

    pub(crate) fn trainings(&self) -> Trainings {
        self.trainings.lock().clone()
    }
}

/// A run that goes on; dropped, it is over.
#[derive(Debug)]
pub(crate) struct Run {
    child: Child,
}

impl Run {
    /// Waits until it has ended by itself.
    pub(crate) async fn ended(&mut self) -> ExitStatus {
        loop {
            sleep(POLL).await;
            // An error means that nobody knows, so it is taken for running.
            if let Ok(Some(status)) = self.child.try_wait() {
                return status;
            }
        }
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if let Ok(group) = i32::try_from(self.child.id()) {
            // SAFETY: kill(2) takes no pointers. The group has the number of the child, which nobody else gets while somebody is in the group;
            // an empty one was left a moment ago, and numbers are given in turn.
            let _ = unsafe { libc::kill(-group, libc::SIGKILL) };
        }
        // It was killed, or has ended before.
        let _ = self.child.wait();
    }
}

/// The last lines of a file that say something.
fn last_lines(file: &Path, most: usize) -> Vec<String> {
    let tail = || -> std::io::Result<Vec<u8>> {
        let mut file = File::open(file)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
        let mut tail = Vec::new();
        file.take(TAIL_BYTES).read_to_end(&mut tail)?;
        Ok(tail)
    };
    // Of a file that cannot be read nothing is told.
    let tail = tail().unwrap_or_default();
    let text = String::from_utf8_lossy(&tail);
    let lines: Vec<&str> = text.lines().map(str::trim_end).filter(|line| !line.is_empty()).collect();
    lines[lines.len().saturating_sub(most)..].iter().map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use tempfile::TempDir;

    use super::*;

    /// A training that is a script, and where its files are.
    fn script(text: &str) -> (Training, TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let words = ["sh", "-c", text].map(str::to_owned);
        (Training::new(&words, dir.path(), Credentials::default()), dir)
    }

    #[tokio::test]
    async fn it_is_told_where_the_cluster_is_and_its_last_line_is_kept() {
        let (training, _dir) = script("echo begins; echo \"at $EVERSHARD_ENDPOINTS\"; echo");
        for run in 1..=2 {
            assert!(training.start("http://a:1,http://b:2").unwrap().ended().await.success());
            assert_eq!(
                training.complete(Duration::ZERO, Duration::from_secs(run)),
                "at http://a:1,http://b:2"
            );
        }
        let Trainings { completed, latest } = training.trainings();
        assert_eq!(completed, 2);
        assert_eq!(latest.iter().map(|trained| trained.ends_s).collect::<Vec<f64>>(), [1.0, 2.0]);
    }

    #[tokio::test]
    async fn of_a_run_that_failed_the_last_lines_are_told() {
        let (training, _dir) = script("seq 100; echo 'the bits differ' >&2; exit 7");
        let status = training.start("").unwrap().ended().await;
        assert_eq!(status.code(), Some(7));
        let told = training.complaint(status);
        assert!(told.ends_with("\n  99\n  100\n  the bits differ"), "{told}");
        assert!(!told.contains("\n  90\n"), "{told}");
    }

    #[test]
    fn a_program_that_is_not_there_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let training = Training::new(&["no-such-program".to_owned()], dir.path(), Credentials::default());
        let error = training.start("").unwrap_err().to_string();
        assert!(error.contains("no-such-program"), "{error}");
    }

    #[tokio::test]
    async fn what_a_run_started_ends_with_it() {
        let (training, _dir) = script("sleep 1000 & echo $!; wait");
        let deadline = Instant::now() + Duration::from_mins(1);
        let run = training.start("").unwrap();
        let started = loop {
            assert!(Instant::now() < deadline, "the script said nothing");
            match last_lines(&training.out, 1).pop() {
                Some(process) => break process,
                None => sleep(POLL).await,
            }
        };
        // A zombie is dead, whoever has to reap it.
        let lives = || {
            std::fs::read_to_string(format!("/proc/{started}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
        };
        assert!(lives());
        drop(run);
        while lives() {
            assert!(Instant::now() < deadline, "process {started} goes on");
            sleep(POLL).await;
        }
    }

    #[test]
    fn however_often_it_runs_the_latest_are_told() {
        let (training, _dir) = script("");
        for at in 0..3000 {
            training.complete(Duration::from_secs(at), Duration::from_secs(at + 1));
        }
        let Trainings { completed, latest } = training.trainings();
        assert_eq!((completed, latest.len()), (3000, TOLD_MAX));
        assert_eq!(latest.back().map(|trained| trained.ends_s), Some(3000.0));
    }
}
