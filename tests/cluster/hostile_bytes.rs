//! Bytes that mean harm, at every port of every node while clients go on: noise, heads that break off, lengths that nobody could send, calls of every
//! service with a body of noise. No node ends, none takes memory for what it was only promised, and nothing changes.
//!
//! Not here: well-formed messages with senseless content (`bad_input`); hostile files (`damage`, and the fuzz tests that `docs/internals/formats.md` lists).

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::support::Cluster;
use crate::support::audited::Audited;
use crate::support::pusher::Load;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// Of every service one, as its server knows it; and none.
const CALLS: [&str; 8] = [
    "/evershard.v1.ParameterService/Push",
    "/evershard.v1.ParameterService/Exchange",
    "/evershard.v1.AdminService/CreateTable",
    "/evershard.v1.JobService/JoinJob",
    "/evershard.v1.CheckpointService/RestoreCheckpoint",
    "/evershard.v1.NodeService/Propose",
    "/evershard.v1.RaftService/Lane",
    "/nobody.Knows/This",
];
/// Of each kind, at each port.
const ROUNDS: usize = 4;
const GIB: u64 = 1 << 30;

fn noise(random: &mut StdRng, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    random.fill(&mut bytes[..]);
    bytes
}

/// A frame of HTTP/2 that says that it is `length` bytes long.
fn frame(kind: u8, flags: u8, length: usize, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(length).unwrap().to_be_bytes();
    let stream = u8::from(kind != SETTINGS);
    let head = [length[1], length[2], length[3], kind, flags, 0, 0, 0, stream];
    [&head[..], payload].concat()
}

/// The beginning of a call: what a client says before the first message.
fn call(path: &str) -> Vec<u8> {
    // POST and http are in HPACK's table; the rest is spelled out, by a name of the table or by its own.
    let mut head = vec![0x83, 0x86];
    let mut say = |name: &[u8], value: &str| {
        head.extend_from_slice(name);
        head.push(u8::try_from(value.len()).unwrap());
        head.extend_from_slice(value.as_bytes());
    };
    say(&[0x04], path);
    say(&[0x01], "node");
    say(&[0x0f, 0x10], "application/grpc");
    say(b"\x00\x02te", "trailers");
    let settings = frame(SETTINGS, 0, 0, &[]);
    [PREFACE, &settings, &frame(HEADERS, END_HEADERS, head.len(), &head)].concat()
}

/// A message of gRPC that says that it is `length` bytes long.
fn message(length: u32, body: &[u8]) -> Vec<u8> {
    let bytes = [&[0_u8][..], &length.to_be_bytes(), body].concat();
    frame(DATA, END_STREAM, bytes.len(), &bytes)
}

fn attacks(random: &mut StdRng) -> Vec<Vec<u8>> {
    let length = random.random_range(1..8000);
    let noise = noise(random, length);
    let mut attacks = vec![
        noise.clone(),
        PREFACE[..random.random_range(1..PREFACE.len())].to_vec(),
        [PREFACE, &noise].concat(),
        // Frames of 16 MiB, and of any kind.
        [PREFACE, &frame(HEADERS, END_HEADERS, (1 << 24) - 1, &noise)].concat(),
        [PREFACE, &frame(noise[0], noise[noise.len() - 1], noise.len(), &noise)].concat(),
        [&b"GET /metrics HTTP/1.1\r\nContent-Length: 18446744073709551615\r\n\r\n"[..], &noise].concat(),
        [&b"POST /readyz HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nFFFFFFFFFFFFFFF\r\n"[..], &noise]
            .concat(),
        // A head that does not end.
        [&b"GET /"[..], &b"a".repeat(1 << 20)].concat(),
    ];
    for path in CALLS {
        let declared = u32::try_from(noise.len()).unwrap();
        attacks.push([call(path), message(declared, &noise)].concat());
        // Four gigabytes, it says.
        attacks.push([call(path), message(u32::MAX, &noise)].concat());
        let whole = [call(path), message(declared, &noise)].concat();
        attacks.push(whole[..random.random_range(PREFACE.len()..whole.len())].to_vec());
    }
    attacks
}

/// Says it, and listens for a moment: the server must have time to believe it.
async fn attack(port: u16, bytes: Vec<u8>) {
    let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)).await else {
        panic!("nobody listens at port {port} any more");
    };
    let said = async {
        // It may hang up at any moment.
        if stream.write_all(&bytes).await.is_ok() {
            let mut answer = Vec::new();
            let _ended = stream.read_to_end(&mut answer).await;
        }
    };
    let _hung_up = timeout(Duration::from_millis(300), said).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hostile_bytes_at_every_port_change_nothing() {
    let mut run = Audited::over(Cluster::with_shards(2).await, Load::small("audit", 8)).await;
    let mut random = StdRng::seed_from_u64(26);
    let memory = |run: &Audited| -> Vec<[u64; 2]> {
        let of = |id| {
            let node = run.cluster.node(id);
            [node.resident_bytes(), node.memory_bytes("VmPeak:")]
        };
        run.cluster.ids().into_iter().map(of).collect()
    };
    let before = memory(&run);
    for _ in 0..ROUNDS {
        let mut attacking = JoinSet::new();
        for id in run.cluster.ids() {
            let settings = &run.cluster.node(id).settings;
            for port in [settings.grpc_port, settings.http_port] {
                for bytes in attacks(&mut random) {
                    attacking.spawn(attack(port, bytes));
                }
            }
        }
        attacking.join_all().await;
        run.goes_on(5).await;
    }
    for id in run.cluster.ids() {
        assert!(!run.cluster.node_mut(id).has_ended(), "{}", run.cluster.node(id).log_tail());
    }
    for (id, (before, after)) in run.cluster.ids().into_iter().zip(before.iter().zip(memory(&run))) {
        assert!(after[0] < before[0] + GIB / 4, "node {id} holds {} bytes, {} before", after[0], before[0]);
        // Four gigabytes that were promised once would show.
        assert!(
            after[1] < before[1] + 3 * GIB,
            "node {id} asked for {} bytes, {} before",
            after[1],
            before[1]
        );
        let answer = run.cluster.node(id).http("/readyz").await;
        assert!(answer.contains("200"), "node {id}: {answer}");
    }
    run.finish().await;
}
