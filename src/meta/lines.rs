//! The line of descent of each namespace. Followers and prunes use it to tell the models at one target apart.

use evershard_proto::namespace::Scope;
use evershard_proto::v1::{Line, MetaOutcome, MetaState};

/// The first cluster of the descent, if a checkpoint was restored into the scope or into the whole cluster.
#[must_use]
pub fn first_maker<'a>(state: &'a MetaState, scope: &Scope) -> Option<&'a str> {
    let of = |scope: &Scope| state.lines.iter().find(|line| line.namespace == scope.as_str());
    of(scope).or_else(|| of(&Scope::all())).map(|line| line.first_maker.as_str())
}

pub(super) fn apply_record(state: &mut MetaState, line: Line) -> MetaOutcome {
    let is_cluster = line.namespace == Scope::all().as_str();
    state.lines.retain(|known| !is_cluster && known.namespace != line.namespace);
    state.lines.push(line);
    state.version += 1;
    MetaOutcome::default()
}
