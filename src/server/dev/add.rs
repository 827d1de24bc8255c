//! `evershard dev add-node`: records a new node, starts it, and waits until it has joined.

use std::io::Write;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::layout::{AddedNode, Layout, Settings};
use super::node_process::{self, Tie};
use super::{DevError, boot, control, say, supervisor};

const POLL: Duration = Duration::from_millis(10);

/// Adds a node through the parent, or directly if there is none, and prints its id.
pub(crate) async fn add_node(layout: &Layout, zone: Option<String>, seconds: u64) -> Result<(), DevError> {
    if Settings::existing(layout)?.node_ids().all(|node| control::living_pid(layout, node).is_none()) {
        return Err(DevError::NotRunning { dir: layout.dir().to_path_buf() });
    }
    let node = match control::ask_parent(layout, &control::Order::Add(zone.clone()).to_string()).await? {
        Some(answer) => answer.parse().map_err(|_| DevError::Refused {
            message: format!("the parent answered {answer:?} instead of a node id"),
        })?,
        None => {
            let _lock = supervisor::lock(layout)?;
            let mut settings = Settings::existing(layout)?;
            let node = record(layout, &mut settings, zone)?;
            node_process::spawn(layout, &settings, node, Tie::Detached)?;
            node
        }
    };
    let address = Settings::existing(layout)?.address(node);
    await_join(layout, node, &address, seconds).await?;
    say(format_args!("node {node} joined at {address}"));
    writeln!(std::io::stdout(), "{node}").map_err(|source| DevError::File {
        action: "write the node id to",
        path: "/dev/stdout".into(),
        source,
    })
}

/// Gives a new node its id and ports, and saves them. The caller holds the directory's lock.
pub(super) fn record(
    layout: &Layout,
    settings: &mut Settings,
    zone: Option<String>,
) -> Result<u64, DevError> {
    if !settings.created {
        return Err(DevError::NotRunning { dir: layout.dir().to_path_buf() });
    }
    let mut grown = settings.clone();
    grown.added.push(AddedNode { port: settings.next_port(node_process::is_free)?, zone });
    grown.validate()?;
    grown.save(layout)?;
    *settings = grown;
    settings.write_endpoints(layout)?;
    Ok(settings.node_count())
}

async fn await_join(layout: &Layout, node: u64, address: &str, seconds: u64) -> Result<(), DevError> {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    loop {
        sleep(POLL).await;
        let routing = boot::routing_at(layout, address).await.unwrap_or_default();
        if routing.nodes.iter().any(|known| known.id == node) {
            return Ok(());
        }
        let what = if control::living_pid(layout, node).is_none() {
            format!("exited before it joined; `start-node {node}` starts it again")
        } else if Instant::now() >= deadline {
            format!("did not join within {seconds} s and keeps trying; check that a majority of nodes runs")
        } else {
            continue;
        };
        let log = layout.log(node);
        let tail = supervisor::tail(&log).unwrap_or_else(|error| format!("(not readable: {error})"));
        let state = format!("{what}. The end of {}:\n{tail}", log.display());
        return Err(DevError::NodeState { node, state });
    }
}
