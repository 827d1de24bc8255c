//! Calls to a node that has stopped answering.

use std::sync::atomic::Ordering;
use std::time::Duration;

use evershard::{ClientOptions, definition};

use crate::fake_node::{FakeNode, table};

/// A run writes its learning rates this way, while its steps wait.
#[tokio::test]
async fn a_change_of_an_optimizer_leaves_a_node_that_the_others_report_down() {
    let frozen = FakeNode::start().await;
    let other = FakeNode::start().await;
    let options = ClientOptions { deadline: Duration::from_secs(10), ..ClientOptions::default() };
    let table = table(&[&frozen, &other], 1, 1, options).await;
    frozen.state.is_frozen.store(true, Ordering::SeqCst);
    other.state.routing.lock().meta_leader_node = 2;
    other.state.unreachable.store(1, Ordering::SeqCst);
    table.set_optimizer(definition::sgd(0.5).unwrap()).await.unwrap();
}
