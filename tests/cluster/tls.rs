//! Certificates and tokens: rejection, rotation, and moving a plaintext cluster to TLS.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

use evershard::{Client, Credentials, Table, definition};
use evershard_security::Role;

use crate::support::secured::{Certs, HOST, all_ready, connect, use_https};
use crate::support::{Cluster, Options, eventually};

async fn counter(client: &Client) -> Table {
    client.create_table(definition::sparse("counter", 1, definition::sgd(1.0))).await.unwrap()
}

/// Pushes to every shard while `work` runs, then checks that each push was applied once. `work` can wait for progress.
async fn under_load(table: &Table, work: impl AsyncFnOnce(&Progress)) {
    let ids: Vec<u64> = (0..64).collect();
    let (before, progress, is_done) =
        (table.pull_vec(&ids).await.unwrap(), Progress::default(), AtomicBool::new(false));
    let push = async {
        while !is_done.load(Ordering::SeqCst) {
            table.push(&ids, &[-1.0; 64]).await.unwrap();
            progress.0.fetch_add(1, Ordering::SeqCst);
        }
    };
    tokio::join!(push, async {
        work(&progress).await;
        progress.more().await;
        is_done.store(true, Ordering::SeqCst);
    });
    let expected = before[0] + progress.0.load(Ordering::SeqCst) as f32;
    assert_eq!(table.pull_vec(&ids).await.unwrap(), [expected; 64]);
}

#[derive(Default)]
struct Progress(AtomicU32);

impl Progress {
    async fn more(&self) {
        let wanted = self.0.load(Ordering::SeqCst) + 5;
        let is_there = || self.0.load(Ordering::SeqCst) >= wanted;
        eventually("pushes", || async { is_there().then_some(()).ok_or_else(String::new) }).await;
    }
}

async fn denial(endpoints: &str, credentials: Credentials) -> String {
    let error = connect(endpoints, credentials).await.unwrap_err();
    // Retrying until the deadline would end in `Unavailable`.
    assert!(error.is_denied(), "{error:?}");
    error.to_string()
}

async fn logged(cluster: &Cluster, text: &str, times: usize) {
    eventually(text, || async {
        let count = |id| std::fs::read_to_string(cluster.node(id).log()).unwrap().matches(text).count();
        cluster.ids().into_iter().all(|id| count(id) >= times).then_some(()).ok_or_else(String::new)
    })
    .await;
}

#[tokio::test]
async fn wrong_credentials_are_named_at_once() {
    let (certs, other) = (Certs::new(), Certs::new());
    let mut cluster = certs.start(Options { nodes: 1, shards: 1, replicas: 1, ..Options::default() }).await;
    let (address, good) = (cluster.endpoints(), certs.authority.credentials("read"));
    let foreign = other.authority.credentials("read");
    for (credentials, problem) in [
        (Credentials { ca_file: None, ..good.clone() }, "EVERSHARD_TLS_CA"),
        (Credentials { ca_file: foreign.ca_file, ..good.clone() }, "not signed by the configured CA"),
        (Credentials { token_file: None, ..good.clone() }, "requires a token"),
        (Credentials { token_file: foreign.token_file, ..good.clone() }, "token is unknown"),
        (Credentials { token_file: Some("absent.token".into()), ..good.clone() }, "absent.token"),
    ] {
        let error = denial(&address, credentials).await;
        assert!(error.contains(problem) && error.contains(&address), "{error}");
    }
    assert!(denial(&cluster.node(1).address(), good.clone()).await.contains("requires TLS"));

    certs.authority.issue(&[HOST], 1).unwrap();
    logged(&cluster, "reloaded the certificates", 1).await;
    assert!(denial(&address.replace(HOST, "localhost"), good.clone()).await.contains("not valid for name"));

    let expiry = SystemTime::now() + Duration::from_secs(8);
    certs.authority.issue_until(&[HOST], expiry).unwrap();
    logged(&cluster, "reloaded the certificates", 2).await;
    tokio::time::sleep(expiry.duration_since(SystemTime::now()).unwrap_or_default() + Duration::from_secs(1))
        .await;
    assert!(denial(&address, good).await.contains("the certificate expired on"));
    cluster.kill(1);
    cluster.restart(1);
    assert!(!cluster.node_mut(1).wait_end().success());
    assert!(cluster.node(1).log_contains("tls.crt: the certificate expired on"));
}

#[tokio::test]
async fn a_node_of_another_ca_cannot_join() {
    let (certs, other) = (Certs::new(), Certs::new());
    let cluster = certs.start(Options { nodes: 1, shards: 1, replicas: 1, ..Options::default() }).await;
    // It trusts the cluster, so only the cluster's own check keeps it out.
    let files = other.authority.node_files(HOST);
    let both =
        [&files.ca, &certs.authority.ca_file()].map(|path| std::fs::read_to_string(path).unwrap()).concat();
    std::fs::write(&files.ca, both).unwrap();
    let mut stranger =
        other.prepare(Options { nodes: 1, shards: 0, replicas: 1, ..Options::default() }).await;
    stranger.node_mut(1).settings.id = 2;
    stranger.node_mut(1).settings.peers = cluster.endpoints();
    stranger.start_all();
    logged(&cluster, "a TLS handshake failed", 1).await;
    assert_eq!(certs.client(&cluster, "read").await.routing().await.unwrap().nodes.len(), 1);
}

#[tokio::test]
async fn the_ca_and_tokens_rotate_under_load() {
    let (certs, next) = (Certs::new(), Certs::new());
    let mut cluster = certs.start(Options::default().quick_elections()).await;
    let authority = &certs.authority;
    let (files, next_files) = (authority.node_files(HOST), next.authority.node_files(HOST));
    let read = |path: &std::path::Path| std::fs::read_to_string(path).unwrap();
    let old_token =
        Credentials { token: Some(read(&authority.token_file("train"))), ..authority.credentials("train") };
    let stale = counter(&connect(&cluster.endpoints(), old_token.clone()).await.unwrap()).await;
    stale.pull_vec(&[1]).await.unwrap();

    under_load(&counter(&certs.client(&cluster, "train").await).await, async |progress| {
        authority.add_token("train-2", Role::Train).unwrap();
        logged(&cluster, "reloaded the tokens", 1).await;
        std::fs::copy(authority.token_file("train-2"), authority.token_file("train")).unwrap();
        authority.revoke_token("train").unwrap();
        logged(&cluster, "reloaded the tokens", 2).await;
        progress.more().await;
        assert!(denial(&cluster.endpoints(), old_token).await.contains("revoked"));
        let open_stream = tokio::time::timeout(Duration::from_secs(1), stale.pull_vec(&[1])).await;
        assert!(!matches!(open_stream, Ok(Ok(_))), "a revoked token still reads");

        let good = read(&files.ca);
        std::fs::write(&files.ca, "garbage").unwrap();
        logged(&cluster, "cannot reload", 1).await;
        certs.client(&cluster, "read").await;

        let both = good + &read(&next_files.ca);
        std::fs::write(authority.ca_file(), &both).unwrap();
        std::fs::write(&files.ca, &both).unwrap();
        logged(&cluster, "reloaded the certificates", 1).await;
        std::fs::copy(&next_files.key, &files.key).unwrap();
        std::fs::copy(&next_files.cert, &files.cert).unwrap();
        logged(&cluster, "reloaded the certificates", 2).await;
        std::fs::copy(&next_files.ca, &files.ca).unwrap();
        std::fs::copy(&next_files.ca, authority.ca_file()).unwrap();
        logged(&cluster, "reloaded the certificates", 3).await;

        // The nodes that were never restarted must make and accept connections with the new certificates.
        cluster.kill(1);
        progress.more().await;
        cluster.restart(1);
        all_ready(&cluster).await;
    })
    .await;
}

#[tokio::test]
async fn a_plaintext_cluster_moves_to_tls_under_load() {
    let certs = Certs::new();
    let mut cluster = Cluster::start(Options::default().quick_elections()).await;
    let client = certs.client(&cluster, "train").await;
    under_load(&counter(&client).await, async |progress| {
        for round in 1..=3 {
            for id in cluster.ids() {
                let args = &mut cluster.node_mut(id).settings.server_args;
                match round {
                    1 => args.extend(
                        [certs.authority.server_flags(HOST), vec!["--allow-plaintext".into()]].concat(),
                    ),
                    2 => use_https(&mut cluster, id),
                    _ => args.retain(|arg| arg != "--allow-plaintext"),
                }
                assert!(cluster.node_mut(id).stop().success());
                cluster.restart(id);
                all_ready(&cluster).await;
                progress.more().await;
            }
        }
    })
    .await;
    assert!(client.routing().await.unwrap().nodes.iter().all(|node| node.address.starts_with("https://")));
    assert!(denial(&cluster.node(1).address(), Credentials::default()).await.contains("requires TLS"));
}

#[tokio::test]
async fn a_stopped_plaintext_cluster_starts_with_tls() {
    let certs = Certs::new();
    let mut cluster = Cluster::start(Options::default().quick_elections()).await;
    counter(&certs.client(&cluster, "train").await).await.push(&[7], &[2.0]).await.unwrap();
    let https = cluster.endpoints().replace("http://", "https://");
    assert!(denial(&https, certs.authority.credentials("read")).await.contains("does not speak TLS"));
    cluster.kill_all();
    for id in cluster.ids() {
        cluster.node_mut(id).settings.server_args.extend(certs.authority.server_flags(HOST));
        use_https(&mut cluster, id);
    }
    cluster.start_all();
    all_ready(&cluster).await;
    assert_eq!(counter(&certs.client(&cluster, "train").await).await.pull_vec(&[7]).await.unwrap(), [-2.0]);
}
