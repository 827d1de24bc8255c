//! The network between the parties of a run: its servers, and the clients as one.
//!
//! Between any two parties there are two wires, one for the bytes of each direction, whoever made the connection that they belong
//! to. So "nobody hears server 2, and it hears all" is a matter of the wires that begin at it.
//!
//! A server tells everybody one address, so each server has one door, a listener at that address; who comes in is found out at the
//! door (by the `Host`), and the connection is then carried over the wires of its two parties (`connection`). Servers need to know nothing
//! of it: any build can be tested.
//!
//! Not here: which faults there are (`faults`).

mod conditions;
mod connection;
mod covered;
mod recorder;
mod replay;
mod snare;
#[cfg(test)]
mod tests;
mod wire;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use crate::host::{Host, ThisMachine};
pub use conditions::{Conditions, Flow};
use recorder::Recorder;
use snare::Snare;
use wire::Wire;

/// Who talks to whom.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Party {
    /// Whoever is no server of the run.
    Clients,
    Node(u64),
}

/// From whom, to whom.
pub type Way = (Party, Party);

/// All wires of a run.
#[derive(Debug)]
pub struct Network {
    host: Arc<dyn Host>,
    /// Created on first use.
    wires: Mutex<BTreeMap<Way, Arc<Wire>>>,
    /// The accept and replay tasks of each server.
    tasks: Mutex<BTreeMap<u64, [JoinHandle<()>; 2]>>,
    /// The process of each server that runs.
    processes: Mutex<BTreeMap<u64, u32>>,
    /// What clients say is kept, so that it can come again.
    is_recording: AtomicBool,
}

impl Default for Network {
    fn default() -> Self {
        Network::new(Arc::new(ThisMachine))
    }
}

impl Network {
    pub(crate) fn new(host: Arc<dyn Host>) -> Self {
        let (wires, tasks, processes, is_recording) = Default::default();
        Network { host, wires, tasks, processes, is_recording }
    }

    fn wire(&self, way: Way) -> Arc<Wire> {
        Arc::clone(self.wires.lock().entry(way).or_default())
    }

    /// Lets everybody in who comes to the door of `node`, which listens at `server` itself.
    pub fn open_door(self: &Arc<Self>, node: u64, door: TcpListener, server: SocketAddr) {
        let recorder = Arc::new(Recorder::default());
        let replay = tokio::spawn(Arc::clone(self).replay(node, server, Arc::clone(&recorder)));
        let network = Arc::clone(self);
        let accept = tokio::spawn(async move {
            loop {
                match door.accept().await {
                    Ok((stream, _)) => {
                        let recorder = Arc::clone(&recorder);
                        tokio::spawn(Arc::clone(&network).receive(node, stream, server, recorder));
                    }
                    // No descriptors are left: some come back.
                    Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
                }
            }
        });
        self.tasks.lock().insert(node, [replay, accept]);
    }

    /// Closes the proxy of a server that is gone for good.
    pub fn remove(&self, node: u64) {
        for task in self.tasks.lock().remove(&node).into_iter().flatten() {
            task.abort();
        }
        self.processes.lock().remove(&node);
        self.wires.lock().retain(|(from, to), _| ![*from, *to].contains(&Party::Node(node)));
    }

    /// From now on connections of this process are those of `node`.
    pub fn belongs_to(&self, process: u32, node: u64) {
        self.processes.lock().insert(node, process);
    }

    /// From now on what clients say first on each new connection is kept: without it nothing can come again.
    pub fn record_clients(&self) {
        self.is_recording.store(true, Ordering::Relaxed);
    }

    /// Says again to `node`, whenever its wire is told to, what clients said to it.
    async fn replay(self: Arc<Self>, node: u64, server: SocketAddr, recorder: Arc<Recorder>) {
        replay::when_told(&recorder, server, &self.wire((Party::Clients, Party::Node(node)))).await;
    }

    async fn receive(
        self: Arc<Self>,
        node: u64,
        stream: TcpStream,
        server: SocketAddr,
        recorder: Arc<Recorder>,
    ) {
        let (Ok(from), Ok(door)) = (stream.peer_addr(), stream.local_addr()) else { return };
        // Before the caller is identified, which is expensive: peers retry a dead server many times a second.
        let Ok(onward) = TcpStream::connect(server).await else {
            // A dead server refuses connections. This one was accepted, so that a reset is the nearest to it.
            let _ = stream.set_zero_linger();
            return;
        };
        let processes = self.processes.lock().clone();
        let (host, ids) = (Arc::clone(&self.host), Vec::from_iter(processes.values().copied()));
        let process =
            tokio::task::spawn_blocking(move || host.process_at(from, door, &ids)).await.ok().flatten();
        let caller = processes.iter().find(|(_, id)| Some(**id) == process);
        let caller = caller.map_or(Party::Clients, |(node, _)| Party::Node(*node));
        let called = Party::Node(node);
        let (there, back) = (self.wire((caller, called)), self.wire((called, caller)));
        let is_recorded = caller == Party::Clients && self.is_recording.load(Ordering::Relaxed);
        let recording = is_recorded.then(|| recorder.begin());
        connection::carry(stream, onward, &there, &back, recording).await;
    }

    pub fn set(&self, ways: &[Way], conditions: Conditions) {
        for way in ways {
            self.wire(*way).set(conditions);
        }
    }

    /// Holds back the next bytes from a client to one of `nodes` that contain `marker`. It replaces an earlier snare.
    pub(crate) fn set_snare(&self, nodes: &[u64], marker: &[u8]) -> Arc<Snare> {
        let snare = Arc::new(Snare::new(marker));
        for node in nodes {
            *self.wire((Party::Clients, Party::Node(*node))).snare.lock() = Some(Arc::clone(&snare));
        }
        snare
    }

    /// How often connections and their bytes met what these wires did to them.
    pub fn met(&self, ways: &[Way]) -> u64 {
        ways.iter().map(|way| self.wire(*way).met()).sum()
    }
}
