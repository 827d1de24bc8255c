//! Waits for targets that are asked for little: as long as `--timeout` says, and not in silence.
//!
//! Not here: whatever moves the bytes of a checkpoint. That takes as long as it takes, and shows how far it is.

use std::future::Future;
use std::time::Duration;

use evershard_checkpoint::forget;
use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::target::{Cause, Target, TargetError};
use indicatif::ProgressBar;
use tokio::time::{sleep, timeout};

use crate::cli::Global;

/// Whoever waits for longer wants to know for what.
const SILENT_FOR: Duration = Duration::from_secs(2);

/// The manifest of a checkpoint.
pub(crate) async fn manifest(
    global: &Global,
    target: &Target,
    name: &CheckpointName,
) -> Result<Content, TargetError> {
    within(global, target, "manifests", target.get_manifest(name)).await
}

/// The same, for a reader of its rows. The forgotten ones are hidden, and do not count.
pub(super) async fn readable(
    global: &Global,
    target: &Target,
    name: &CheckpointName,
) -> Result<Content, TargetError> {
    let mut content = manifest(global, target, name).await?;
    told(target, forget::hide_and_count(target, &mut content)).await?;
    Ok(content)
}

/// What `work` reads of `path`, if it does in time.
pub(crate) async fn within<T>(
    global: &Global,
    target: &Target,
    path: &str,
    work: impl Future<Output = Result<T, TargetError>>,
) -> Result<T, TargetError> {
    match timeout(global.timeout(), told(target, work)).await {
        Ok(done) => done,
        Err(_) => Err(TargetError::Store {
            target: target.url().to_owned(),
            action: "read",
            path: path.to_owned(),
            reason: match target.last_failure() {
                Some(failure) => format!("{failure}; gave up after {} s (--timeout)", global.timeout),
                None => format!("no answer within {} s (--timeout)", global.timeout),
            },
            cause: Cause::Temporary,
        }),
    }
}

/// Says after a while what is waited for, on a terminal only.
pub(super) async fn told<T>(target: &Target, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    tokio::select! {
        done = &mut work => return done,
        () = sleep(SILENT_FOR) => {}
    }
    let spinner = ProgressBar::new_spinner().with_message(format!("waiting for {}", target.url()));
    spinner.enable_steady_tick(Duration::from_millis(100));
    let done = work.await;
    spinner.finish_and_clear();
    done
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Output;

    #[tokio::test]
    async fn nobody_waits_for_longer_than_was_said() {
        let home = tempfile::TempDir::new().unwrap();
        let target = Target::create(&format!("file://{}", home.path().display())).unwrap();
        let global = Global {
            endpoints: Vec::new(),
            output: Output::Table,
            timeout: 1,
            credentials: Default::default(),
            namespace: Default::default(),
            is_namespace_given: false,
            shows_internal: false,
        };
        let silent = std::future::pending::<Result<(), TargetError>>();
        let error = within(&global, &target, "manifests", silent).await.unwrap_err();
        assert!(error.is_of_the_store() && error.to_string().contains("within 1 s"), "{error}");
        assert!(within(&global, &target, "manifests", target.list()).await.unwrap().is_empty());
    }
}
