//! The names of scheduled checkpoints, such as `ranking-000042`.

use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::target::Target;
use evershard_node::error::RequestError;

use crate::backup::target::target_error;

/// Of a job's name, in those of its checkpoints.
const SLUG_CHARACTERS_MAX: usize = 48;

/// What the names of a job's checkpoints begin with.
pub(super) fn slug(job: &str) -> String {
    let plain = |c: char| match c.to_ascii_lowercase() {
        c if c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-') => c,
        _ => '-',
    };
    let slug: String = job.chars().map(plain).take(SLUG_CHARACTERS_MAX).collect();
    if slug.starts_with(|c: char| c.is_ascii_alphanumeric()) { slug } else { format!("job{slug}") }
}

/// The number of one of them.
pub(super) fn number_in(name: &CheckpointName, slug: &str) -> Option<u64> {
    name.as_str().strip_prefix(slug)?.strip_prefix('-')?.parse().ok()
}

/// Checkpoints that may be of a schedule, by their names: their numbers, ascending.
pub(super) async fn numbered(
    target: &Target,
    slug: &str,
) -> Result<Vec<(u64, CheckpointName)>, RequestError> {
    let listed = target.list().await.map_err(|error| target_error(&error))?;
    let mut found: Vec<(u64, CheckpointName)> =
        listed.into_iter().filter_map(|one| Some((number_in(&one.name, slug)?, one.name))).collect();
    found.sort();
    Ok(found)
}
