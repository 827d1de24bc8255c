//! What commands act on. The scripted node ignores the namespace header, as released servers do.

use crate::{ctl, fake, stderr};

#[tokio::test(flavor = "multi_thread")]
async fn an_older_server_never_acts_for_another_namespace() {
    let node = fake(true, true).await;
    for command in [
        "table drop items --yes --namespace ads",
        "table scan items --namespace ads",
        "checkpoint restore day-1 --from file:///ckpt --yes --from-namespace ads",
        "checkpoint restore day-1 --from file:///ckpt --yes --namespace *",
        "namespace list",
    ] {
        let output = ctl(&node, &command.split(' ').collect::<Vec<_>>()).await;
        assert_eq!(output.status.code(), Some(1), "{command}: {}", stderr(&output));
        assert!(stderr(&output).contains("has no namespaces"), "{command}: {}", stderr(&output));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn destructive_commands_name_their_cluster() {
    let node = fake(true, true).await;
    for (command, scope) in [
        ("table clear items --yes", ", namespace default"),
        ("table drop items --yes", ", namespace default"),
        ("job remove ml --yes", ", namespace default"),
        ("checkpoint restore day-1 --from file:///ckpt --yes", ", namespace default"),
        ("cluster raise-version --yes", ""),
        ("cluster set-replicas --cancel", ""),
        ("node remove 2 --yes --no-wait", ""),
    ] {
        let said = stderr(&ctl(&node, &command.split(' ').collect::<Vec<_>>()).await);
        assert!(said.starts_with(&format!("cluster c-1 at {node}{scope}\n")), "{command}: {said}");
    }
}
