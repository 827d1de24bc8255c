//! The commands of docs/operations/backup-restore.md do what it says: run in its order, by a shell, against a real cluster.

use std::process::Stdio;
use std::time::Duration;

use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::timeout;

use crate::support::binaries::ctl_binary;
use crate::support::trainer::{Trainer, in_step};
use crate::support::{Cluster, ports};

const DIM: usize = 4;
const GUIDE: &str = include_str!("../../docs/operations/backup-restore.md");
/// All of it, on a busy machine.
const WITHIN: Duration = Duration::from_mins(4);

/// The blocks that are marked as commands.
fn commands() -> String {
    let blocks = GUIDE.split("\n```sh\n").skip(1);
    blocks.filter_map(|block| block.split("\n```").next()).collect::<Vec<_>>().join("\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn its_commands_do_what_it_says() {
    let cluster = Cluster::with_shards(2).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let items = trainer.integers("items", DIM).await;
    let ids: Vec<u64> = (0..500).collect();
    items.push(&ids, &vec![-1.0; 500 * DIM]).await.unwrap();
    let job = trainer.client.job("ml", in_step(1)).await.unwrap();
    let mut worker = job.worker(0).await.unwrap();
    worker.push(&items.table, &ids, &vec![-1.0; 500 * DIM]).await.unwrap();
    worker.tick(b"here").await.unwrap();

    let home = TempDir::new().unwrap();
    let programs = ctl_binary().parent().unwrap().to_owned();
    let path = std::env::var("PATH").unwrap();
    let child = Command::new("bash")
        .args(["-euxo", "pipefail", "-c", &commands()])
        .env("PATH", format!("{}:{path}", programs.display()))
        .env("EVERSHARD_ENDPOINTS", cluster.endpoints())
        .env("CKPT", format!("file://{}", home.path().join("ckpt").display()))
        .env("DRILL", home.path().join("drill"))
        .env("DRILL_PORT", ports::in_a_row(2).to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let output = timeout(WITHIN, child.wait_with_output()).await.expect("a hang").unwrap();
    let (said, talk) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{said}\n{talk}");

    // What it rolled back to is there, and the worker's rank goes on from its cursor.
    let items = trainer.table("items").await;
    assert_eq!(items.pull(&ids).await.unwrap(), vec![2.0; 500 * DIM]);
    let worker = job.worker(0).await.unwrap();
    assert_eq!((worker.clock(), worker.cursor()), (1, &b"here"[..]));
}
