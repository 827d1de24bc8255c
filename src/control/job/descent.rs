//! Which checkpoints a job descends from.

use evershard_checkpoint::manifest::Descent;
use evershard_proto::v1::MetaJob;

pub(crate) fn descent_of(job: &MetaJob) -> Descent {
    let ancestors = job.lineage.iter().flat_map(|lineage| &lineage.ancestors);
    Descent {
        restore: evershard_meta::progress::restore(job),
        ancestors: ancestors.map(|it| (*it).into()).collect(),
    }
}
