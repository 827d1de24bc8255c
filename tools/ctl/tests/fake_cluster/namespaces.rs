//! What commands act on.

use crate::{ctl, fake, stderr};

#[tokio::test(flavor = "multi_thread")]
async fn destructive_commands_name_their_cluster() {
    let node = fake(true, true).await;
    for (command, scope) in [
        ("table clear items --yes", ", namespace default"),
        ("table drop items --yes", ", namespace default"),
        ("job remove ml --yes", ", namespace default"),
        ("checkpoint restore day-1 --from file:///ckpt --yes", ", namespace default"),
        ("cluster raise-version --yes", ""),
        ("cluster set-replicas 1 --yes --no-wait", ""),
        ("node remove 2 --yes --no-wait", ""),
    ] {
        let said = stderr(&ctl(&node, &command.split(' ').collect::<Vec<_>>()).await);
        assert!(said.starts_with(&format!("cluster c-1 at {node}{scope}\n")), "{command}: {said}");
    }
}
