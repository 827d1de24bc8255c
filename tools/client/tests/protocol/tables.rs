//! Finding a table at a node that has not heard of it.

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::Duration;

use evershard::{Client, ClientOptions, Error, ErrorKind, Routing, TableDefinition, TableDescription};

use crate::fake_node::{FakeNode, TABLE, routing};

fn with_table(routing: Routing) -> Routing {
    let definition = TableDefinition { name: "t".into(), dim: 2, ..Default::default() };
    let table = TableDescription {
        number: TABLE,
        definition: Some(definition),
        definition_version: 0,
        ..Default::default()
    };
    Routing { version: routing.version + 1, tables: vec![table], ..routing }
}

/// A node that was just started may not have heard of a table that is there: whether there is one, the meta group says.
#[tokio::test]
async fn a_table_that_the_node_has_not_heard_of_is_found() {
    let node = FakeNode::start().await;
    *node.state.routing.lock() = routing(&[&node], 1);
    *node.state.confirmed_routing.lock() = with_table(routing(&[&node], 1));
    let client = Client::connect(&node.address, ClientOptions::default()).await.unwrap();
    assert_eq!(client.table("t").await.unwrap().number(), TABLE);
}

/// A restore gives a name to another table: the node may still know the one of before.
#[tokio::test]
async fn a_table_that_took_another_ones_name_is_found() {
    let node = FakeNode::start().await;
    let mut before = with_table(routing(&[&node], 1));
    *node.state.confirmed_routing.lock() = Routing { version: before.version + 1, ..before.clone() };
    before.tables[0].number = TABLE + 1;
    *node.state.routing.lock() = before;
    let client = Client::connect(&node.address, ClientOptions::default()).await.unwrap();
    assert_eq!(client.table("t").await.unwrap().number(), TABLE);
}

#[tokio::test]
async fn a_table_that_the_meta_group_does_not_know_is_unknown() {
    let node = FakeNode::start().await;
    *node.state.routing.lock() = routing(&[&node], 1);
    *node.state.confirmed_routing.lock() = routing(&[&node], 1);
    let client = Client::connect(&node.address, ClientOptions::default()).await.unwrap();
    assert_eq!(client.table("t").await.unwrap_err().kind(), ErrorKind::UnknownTable);
    assert_eq!(node.state.confirmed_asked.load(Ordering::SeqCst), 1);
}

/// Two nodes of a meta group that has no leader. Only the second has heard of the table: the first was just started.
async fn without_leader() -> [FakeNode; 2] {
    let nodes = [FakeNode::start().await, FakeNode::start().await];
    let heard = routing(&[&nodes[0], &nodes[1]], 1);
    *nodes[0].state.routing.lock() = heard.clone();
    *nodes[1].state.routing.lock() = with_table(heard.clone());
    for node in &nodes {
        *node.state.confirmed_routing.lock() = with_table(heard.clone());
        node.state.knows_no_leader.store(true, Ordering::SeqCst);
    }
    nodes
}

/// Who leads is asked once of each, and an election is not waited for.
#[tokio::test]
async fn a_table_that_any_node_knows_is_found_without_a_leader() {
    let nodes = without_leader().await;
    let client = Client::connect(&nodes[0].address, ClientOptions::default()).await.unwrap();
    assert_eq!(client.table("t").await.unwrap().number(), TABLE);
    let asked = nodes.each_ref().map(|node| node.state.confirmed_asked.load(Ordering::SeqCst));
    assert_eq!(asked, [1, 1]);
}

/// A table may be there that no node has heard of yet.
#[tokio::test]
async fn that_there_is_no_table_only_a_leader_says() {
    let nodes = without_leader().await;
    let options = ClientOptions { deadline: Duration::from_secs(2), ..ClientOptions::default() };
    let client = Client::connect(&nodes[0].address, options).await.unwrap();
    let error = client.table("later").await.unwrap_err();
    assert_matches!(error, Error::Unavailable { .. });
    nodes[1].state.knows_no_leader.store(false, Ordering::SeqCst);
    assert_eq!(client.table("later").await.unwrap_err().kind(), ErrorKind::UnknownTable);
}
