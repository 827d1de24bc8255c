//! Notes of restores, which tell a reader of the target which checkpoints are abandoned before the job has made a newer one.
//!
//! Each job has at most one note, `branches/<hash>.json`. A newer checkpoint of the job overrules it.

use serde::{Deserialize, Serialize};

use super::put::write;
use super::{Cause, Target, TargetError};
use crate::hash::FileHash;
use crate::manifest::Descent;
use crate::newest::Newest;

const FOLDER: &str = "branches";
const BYTES_MAX: u64 = 1 << 16;

/// Identifies a job among the checkpoints of a target.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct JobKey {
    /// As in the manifests there.
    pub name: String,
    /// 0 if it was created below cluster version 10.
    pub id: u64,
    /// The cluster that trains it.
    pub cluster: String,
}

/// The branch on which a job continues after a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Branch {
    /// The job.
    pub job: JobKey,
    /// The highest `state_ms` of the target's checkpoints at the time of the restore.
    pub after_ms: u64,
    /// The job's descent after the restore.
    pub descent: Descent,
}

fn path_of(job: &JobKey) -> String {
    let key = format!("{}/{}/{}", job.cluster, job.id, job.name);
    format!("{FOLDER}/{}.json", FileHash::of(key.as_bytes()))
}

/// `None` unless this file is a note.
fn parse(path: &str, bytes: &[u8]) -> Option<Branch> {
    serde_json::from_slice(bytes).ok().filter(|branch: &Branch| path_of(&branch.job) == path)
}

/// Notes that these jobs were restored.
///
/// # Errors
/// The store fails.
pub async fn note_branches(target: &Target, jobs: Vec<(JobKey, Descent)>) -> Result<(), TargetError> {
    let mut newest = Newest::default();
    newest.refresh(target).await?;
    let Some(newest) = newest.find(target, None).await? else { return Ok(()) };
    for (job, descent) in jobs {
        let branch = Branch { job, after_ms: newest.rank().state_ms, descent };
        write(target, &path_of(&branch.job), &serde_json::json!(branch).to_string().into()).await?;
    }
    Ok(())
}

/// The notes at a target. Other files in their folder are ignored.
///
/// # Errors
/// The store fails.
pub async fn branches(target: &Target) -> Result<Vec<Branch>, TargetError> {
    let mut found = Vec::new();
    for (name, _) in target.listed(FOLDER).await? {
        let path = format!("{FOLDER}/{name}");
        match target.read_whole(&path, BYTES_MAX).await {
            Ok(bytes) => found.extend(parse(&path, &bytes.unwrap_or_default())),
            Err(failure) if failure.cause == Cause::NotFound => {}
            Err(failure) => return Err(target.error("read", &path, failure)),
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use evershard_formats::bytes_or_damaged;
    use evershard_formats::golden::golden;
    use proptest::prelude::*;

    use super::*;
    use crate::manifest::{Ancestor, sample};

    fn branch() -> Branch {
        let ancestors = Descent::default().continued(Ancestor::of(&sample().jobs[0], 1000));
        let job = JobKey { name: "ml".into(), id: 7, cluster: "c".into() };
        Branch { job, after_ms: 2000, descent: Descent { restore: 3000, ancestors } }
    }

    fn encoded() -> Vec<u8> {
        serde_json::json!(branch()).to_string().into()
    }

    #[test]
    fn a_note_stays_as_it_is_and_counts_only_under_its_name() {
        let bytes = golden(env!("CARGO_MANIFEST_DIR"), "branch-1.json", &encoded());
        assert_eq!(parse(&path_of(&branch().job), &bytes), Some(branch()));
        assert_eq!(parse("branches/copy.json", &bytes), None);
    }

    proptest! {
        #[test]
        fn fuzz_branch_note(bytes in bytes_or_damaged(Just(encoded()))) {
            prop_assert!(parse(&path_of(&branch().job), &bytes).is_none_or(|read| read.job == branch().job));
        }
    }
}
