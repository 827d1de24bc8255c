//! Groups that several close and open at once.
//!
//! Not here: what an open group does (`main`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::support::adder::Adder;
use crate::support::cluster::{GROUP, eventually};
use evershard_raft::executor::Work;
use evershard_raft::{ApplyExecutor, ApplyThreads, GroupRegistry, RaftOptions};
use evershard_storage::disk::RealDisk;
use evershard_storage::log::{Driver, Log, LogOptions};
use parking_lot::Mutex;

/// Keeps back the next work of a group when it is told to.
struct Gate {
    threads: Arc<ApplyThreads>,
    is_shut: AtomicBool,
    kept: Mutex<Option<Work>>,
}

impl ApplyExecutor for Gate {
    fn execute(&self, lane: u64, work: Work) {
        if self.is_shut.swap(false, Ordering::SeqCst) {
            *self.kept.lock() = Some(work);
        } else {
            self.threads.execute(lane, work);
        }
    }

    fn execute_read(&self, work: Work) {
        self.threads.execute_read(work);
    }

    fn execute_file(&self, work: Work) {
        self.threads.execute_file(work);
    }

    fn execute_long(&self, work: Work) {
        self.threads.execute_long(work);
    }
}

/// Two close a group. Neither is through before what the group's thread was given is, and whoever is first may open the next replica of it:
/// that one is not the other's to forget.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_closes_a_group_second_waits_as_long_and_does_not_forget_the_next_replica() {
    let folder = tempfile::tempdir().expect("tempdir");
    let threads = ApplyThreads::start(1).expect("threads");
    let gate = Arc::new(Gate { threads, is_shut: AtomicBool::new(false), kept: Mutex::new(None) });
    let options = RaftOptions::new("test-cluster", 1, folder.path());
    let registry = GroupRegistry::new(options, Arc::clone(&gate) as _).expect("registry");
    let log_options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::new(folder.path().join("log")) };
    let (log, _) = Log::open(log_options, Arc::new(RealDisk), Driver::Threaded).expect("log");
    let open = |replica: u64| {
        let adder = Adder::open(&folder.path().join(format!("replicas/{replica}")), false, None);
        registry.open(GROUP, replica, adder, log.group(GROUP, replica).expect("log"))
    };
    open(1).await.expect("opens");

    gate.is_shut.store(true, Ordering::SeqCst);
    let close = || {
        let registry = Arc::clone(&registry);
        tokio::spawn(async move { registry.close(GROUP).await })
    };
    let first = close();
    let last_work = eventually("it waits for the group's thread", || gate.kept.lock().take()).await;
    let second = close();
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!second.is_finished(), "the group's thread is at work still");
    last_work();
    second.await.expect("no panic").expect("closed");
    open(2).await.expect("opens");
    first.await.expect("no panic").expect("closed");

    assert_eq!(registry.group(GROUP).map(|group| group.replica()), Some(2));
    registry.stop().await;
    tokio::task::spawn_blocking(move || log.close().expect("closes")).await.expect("joins");
}
