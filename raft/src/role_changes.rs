//! Tells when a replica's vote, role or members change.
//!
//! openraft's server metrics hold these, but also change with every message from the leader. One task reads them, so that the
//! timers and the leadership watcher are not both woken for every append.

use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::{Watch as _, WatchReceiver as _, WatchSender as _};

use crate::group::RaftOf;
use crate::type_config::{Runtime, TypeConfig};

/// Signals a change, whose values are in the server metrics. Closes when openraft has stopped.
pub(crate) type RoleChanges<RT> = WatchReceiverOf<TypeConfig<RT>, ()>;

/// The signal, and the task that must run to give it.
pub(crate) fn watch<RT: Runtime>(raft: &RaftOf<RT>) -> (RoleChanges<RT>, impl Future<Output = ()> + use<RT>) {
    let (sender, changes) = RT::Watch::channel(());
    let mut server = raft.server_metrics();
    let task = async move {
        let mut known = None;
        loop {
            let role = {
                let server = server.borrow_and_update();
                let members = [&server.membership_config, &server.committed_membership_config];
                (server.vote, server.state, server.current_leader, members.map(|members| *members.log_id()))
            };
            sender.send_if_modified(|()| known.replace(role) != Some(role));
            if server.changed().await.is_err() {
                return;
            }
        }
    };
    (changes, task)
}
