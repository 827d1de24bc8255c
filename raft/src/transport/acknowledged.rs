//! What other replicas have acknowledged to this one while it led: who lacks some of it later has forgotten it.
//!
//! A disk that says that it has synced, and has not, makes its node forget when its power is cut. openraft then sends again what
//! is missing (`allow_log_reversion`). Here it is noticed, because somebody has to hear that a disk lies: the next power cut may
//! hit the only copy that is left.
//!
//! Only the leader that was told can know: of what was acknowledged to another one, in another term, nobody speaks.
//!
//! Invariant: a replica is never told to have forgotten what another leader had it replace: terms are compared.
//!
//! Not here: sending again (openraft), a log that knows itself that it lost its tail (`evershard-storage`).

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::raft::{AppendError, AppendResult};
use parking_lot::Mutex;

use super::Target;
use crate::type_config::{Runtime, TypeConfig};

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Acknowledged {
    /// By replica: the last term in which it acknowledged something, and the last entry that it did.
    by_replica: Mutex<HashMap<u64, (u64, u64)>>,
    forgotten: AtomicU64,
}

impl Acknowledged {
    /// Takes note of an answer to entries or a heartbeat that this replica sent as the leader of `term`.
    pub(crate) fn learn<RT: Runtime>(
        &self,
        target: &Target,
        term: u64,
        answer: &AppendResult<TypeConfig<RT>>,
    ) {
        match answer {
            Ok(Some(kept)) => {
                let mut by_replica = self.by_replica.lock();
                let known = by_replica.entry(target.replica).or_default();
                *known = (*known).max((term, kept.index()));
            }
            Err(AppendError::Conflict { log_id: lacked, .. }) => {
                let mut by_replica = self.by_replica.lock();
                let Some(&(known_term, kept)) = by_replica.get(&target.replica) else { return };
                if known_term != term || kept < lacked.index() {
                    return;
                }
                // Said once: it lacks whatever it is asked for until it is sent again.
                by_replica.remove(&target.replica);
                drop(by_replica);
                self.count_forgotten();
                tracing::error!(
                    group = target.group,
                    replica = target.replica,
                    peer = %target.peer,
                    acknowledged = kept,
                    lacks = lacked.index(),
                    "a replica lost entries that it had acknowledged: its disk did not keep what it said was synced, or an \
                     older copy of its data directory was put back. They are sent again; if it was the disk, replace it or \
                     turn off its volatile write cache"
                );
            }
            Ok(None) | Err(AppendError::HigherVote(_)) => {}
        }
    }

    pub(crate) fn count_forgotten(&self) {
        self.forgotten.fetch_add(1, Ordering::Relaxed);
    }

    /// How often a replica lacked what it had acknowledged.
    pub(crate) fn forgotten(&self) -> u64 {
        self.forgotten.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::type_config::{LeaderId, LogId, Peer, Tokio};

    fn target() -> Target {
        Target { peer: Peer { node: 2, address: "http://b".to_owned() }, group: 1, replica: 12 }
    }

    fn at(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: 11 }, index)
    }

    #[test]
    fn only_what_was_acknowledged_in_the_same_term_can_be_forgotten() {
        let acknowledged = Acknowledged::default();
        let learn = |term, answer| acknowledged.learn::<Tokio>(&target(), term, &answer);
        learn(3, Err(AppendError::Conflict { log_id: at(3, 9), hint: None }));
        assert_eq!(acknowledged.forgotten(), 0, "it had acknowledged nothing");
        learn(3, Ok(Some(at(3, 9))));
        learn(3, Ok(Some(at(3, 5))));
        learn(3, Err(AppendError::Conflict { log_id: at(3, 10), hint: None }));
        assert_eq!(acknowledged.forgotten(), 0, "10 was never there");
        learn(5, Err(AppendError::Conflict { log_id: at(3, 9), hint: None }));
        assert_eq!(acknowledged.forgotten(), 0, "the leader of term 4 may have had it replaced");
        learn(3, Err(AppendError::Conflict { log_id: at(3, 9), hint: None }));
        learn(3, Err(AppendError::Conflict { log_id: at(3, 4), hint: None }));
        assert_eq!(acknowledged.forgotten(), 1, "told once");
    }
}
