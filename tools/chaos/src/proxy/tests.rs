//! Each fault, on a real connection to a server that says back what it hears.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::{Conditions, Flow, Network, Party, Way};

/// From the clients to the server, and back.
const THERE: Way = (Party::Clients, Party::Node(1));
const BACK: Way = (Party::Node(1), Party::Clients);
/// Nothing takes this long.
const PATIENCE: Duration = Duration::from_secs(20);
/// Long enough to see that nothing comes.
const SILENCE: Duration = Duration::from_millis(200);
/// As servers send it: its body, of 4 bytes, has a checksum, as a push has.
const FRAME: &[u8] = include_bytes!("../../../../proto/golden/lane-frame.bin");

/// A server behind a door.
struct Echo {
    network: Arc<Network>,
    door: SocketAddr,
    /// What it hears; nothing at all when a connection ends.
    heard: mpsc::UnboundedReceiver<Vec<u8>>,
}

impl Echo {
    async fn start() -> Self {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let door = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let network = Arc::new(Network::default());
        let at = door.local_addr().unwrap();
        network.open_door(1, door, server.local_addr().unwrap());
        let (tell, heard) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = server.accept().await {
                let tell = tell.clone();
                tokio::spawn(async move {
                    let mut bytes = vec![0; 64 << 10];
                    while let Ok(length @ 1..) = stream.read(&mut bytes).await {
                        tell.send(bytes[..length].to_vec()).unwrap();
                        if stream.write_all(&bytes[..length]).await.is_err() {
                            break;
                        }
                    }
                    tell.send(Vec::new()).unwrap();
                });
            }
        });
        Echo { network, door: at, heard }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.door).await.unwrap()
    }

    async fn hear(&mut self) -> Vec<u8> {
        timeout(PATIENCE, self.heard.recv()).await.expect("the server hears something").unwrap()
    }

    async fn hears_nothing(&mut self) {
        assert!(timeout(SILENCE, self.heard.recv()).await.is_err());
    }
}

async fn say(stream: &mut TcpStream, words: &[u8]) {
    stream.write_all(words).await.unwrap();
}

async fn expect(stream: &mut TcpStream, words: &[u8]) {
    let mut bytes = vec![0; words.len()];
    timeout(PATIENCE, stream.read_exact(&mut bytes)).await.expect("an answer").unwrap();
    assert_eq!(bytes, words);
}

async fn expect_silence(stream: &mut TcpStream) {
    assert!(timeout(SILENCE, stream.read_u8()).await.is_err());
}

/// The connection works, so that a fault can hit it.
async fn greeted(echo: &mut Echo) -> TcpStream {
    let mut stream = echo.connect().await;
    say(&mut stream, b"hello").await;
    assert_eq!(echo.hear().await, b"hello");
    expect(&mut stream, b"hello").await;
    stream
}

#[tokio::test]
async fn what_a_cut_network_holds_back_arrives_when_it_is_whole_again() {
    let mut echo = Echo::start().await;
    let mut stream = greeted(&mut echo).await;
    echo.network.set(&[THERE, BACK], Conditions::flow(Flow::Wait));
    say(&mut stream, b"are you there?").await;
    echo.hears_nothing().await;
    let mut newcomer = echo.connect().await;
    say(&mut newcomer, b"and you?").await;
    echo.hears_nothing().await;
    assert!(echo.network.met(&[THERE]) >= 2, "both connections met it");

    echo.network.set(&[THERE, BACK], Conditions::default());
    expect(&mut stream, b"are you there?").await;
    expect(&mut newcomer, b"and you?").await;
}

#[tokio::test]
async fn one_way_may_be_cut_alone() {
    let mut echo = Echo::start().await;
    let mut stream = greeted(&mut echo).await;
    echo.network.set(&[BACK], Conditions::flow(Flow::Wait));
    say(&mut stream, b"over").await;
    assert_eq!(echo.hear().await, b"over");
    expect_silence(&mut stream).await;
    echo.network.set(&[BACK], Conditions::default());
    expect(&mut stream, b"over").await;
}

#[tokio::test]
async fn a_lost_reply_is_lost_and_its_connection_ends_with_the_fault() {
    let mut echo = Echo::start().await;
    let mut stream = greeted(&mut echo).await;
    echo.network.set(&[BACK], Conditions::flow(Flow::Lose));
    say(&mut stream, b"do it").await;
    assert_eq!(echo.hear().await, b"do it");
    expect_silence(&mut stream).await;
    assert_eq!(echo.network.met(&[BACK]), 1);
    echo.network.set(&[BACK], Conditions::default());
    // At its end, or reset: never the next reply after a gap.
    assert!(timeout(PATIENCE, stream.read_u8()).await.unwrap().is_err());
}

#[tokio::test]
async fn of_a_half_open_connection_the_caller_hears_nothing() {
    let mut echo = Echo::start().await;
    let mut stream = greeted(&mut echo).await;
    echo.network.set(&[THERE], Conditions::flow(Flow::Forget));
    assert_eq!(echo.hear().await, b"", "the server sees an end");
    say(&mut stream, b"still there?").await;
    echo.hears_nothing().await;
    expect_silence(&mut stream).await;
    echo.network.set(&[THERE], Conditions::default());
    assert!(timeout(PATIENCE, stream.read_u8()).await.unwrap().is_err());
}

#[tokio::test]
async fn a_reset_says_so() {
    let mut echo = Echo::start().await;
    let mut stream = greeted(&mut echo).await;
    echo.network.set(&[THERE], Conditions::flow(Flow::Reset));
    let ended = timeout(PATIENCE, stream.read_u8()).await.unwrap().unwrap_err();
    assert_eq!(ended.kind(), ErrorKind::ConnectionReset);
    echo.network.set(&[THERE], Conditions::default());
    greeted_again(&mut echo).await;
}

/// New connections work; the end of an old one may be heard first.
async fn greeted_again(echo: &mut Echo) {
    let mut stream = echo.connect().await;
    say(&mut stream, b"again").await;
    while echo.hear().await != b"again" {}
    expect(&mut stream, b"again").await;
}

#[tokio::test]
async fn a_delay_is_one_way_and_over_with_the_fault() {
    let mut echo = Echo::start().await;
    let mut stream = greeted(&mut echo).await;
    let delay = Duration::from_millis(150);
    echo.network.set(&[THERE], Conditions { delay, jitter: delay, ..Conditions::default() });
    let since = Instant::now();
    say(&mut stream, b"late").await;
    expect(&mut stream, b"late").await;
    assert!(since.elapsed() >= delay);
    assert_eq!(echo.hear().await, b"late");

    let hour = Duration::from_hours(1);
    echo.network.set(&[THERE], Conditions { delay: hour, ..Conditions::default() });
    say(&mut stream, b"tomorrow").await;
    echo.hears_nothing().await;
    echo.network.set(&[THERE], Conditions::default());
    expect(&mut stream, b"tomorrow").await;
}

#[tokio::test]
async fn a_slow_wire_takes_its_time() {
    let mut echo = Echo::start().await;
    let mut stream = greeted(&mut echo).await;
    echo.network.set(&[THERE], Conditions { bytes_per_second: 64 << 10, ..Conditions::default() });
    let since = Instant::now();
    let words = vec![7; 32 << 10];
    say(&mut stream, &words).await;
    expect(&mut stream, &words).await;
    assert!(since.elapsed() >= Duration::from_millis(490), "{:?}", since.elapsed());
}

#[tokio::test]
async fn what_is_lost_comes_later_and_in_its_order() {
    let mut echo = Echo::start().await;
    let mut stream = greeted(&mut echo).await;
    // Each piece, as often as it may be.
    echo.network.set(&[THERE], Conditions { lost_one_in: 1, ..Conditions::default() });
    let since = Instant::now();
    say(&mut stream, b"first").await;
    expect(&mut stream, b"first").await;
    assert!(since.elapsed() >= Duration::from_millis(600), "{:?}", since.elapsed());
    assert_eq!(echo.network.met(&[THERE]), 1);
    say(&mut stream, b"second").await;
    echo.network.set(&[THERE], Conditions::default());
    say(&mut stream, b"third").await;
    expect(&mut stream, b"secondthird").await;
}

#[tokio::test]
async fn a_bit_flips_where_a_checksum_covers_it_and_nowhere_else() {
    let mut echo = Echo::start().await;
    let mut stream = greeted(&mut echo).await;
    echo.network.set(&[THERE], Conditions { flip_every_bytes: 1, ..Conditions::default() });
    let words = vec![b'*'; 4 << 10];
    say(&mut stream, &words).await;
    expect(&mut stream, &words).await;
    assert_eq!(echo.network.met(&[THERE]), 0);

    say(&mut stream, FRAME).await;
    let mut bytes = FRAME.to_vec();
    timeout(PATIENCE, stream.read_exact(&mut bytes)).await.unwrap().unwrap();
    let flipped = bytes.iter().zip(FRAME).map(|(now, before)| (now ^ before).count_ones());
    let flipped: Vec<u32> = flipped.collect();
    assert_eq!(flipped.iter().sum::<u32>(), 1, "{flipped:?}");
    assert!(flipped.iter().position(|bits| *bits == 1).is_some_and(|at| (10..14).contains(&at)));
    assert_eq!(echo.network.met(&[THERE]), 1);
}

/// On a connection that was greeted.
async fn push(echo: &mut Echo, stream: &mut TcpStream) {
    say(stream, FRAME).await;
    assert_eq!(echo.hear().await, FRAME);
    expect(stream, FRAME).await;
}

#[tokio::test]
async fn what_was_pushed_comes_again_and_who_pushed_hears_nothing_of_it() {
    let again = Conditions { comes_again: true, ..Conditions::default() };
    let mut echo = Echo::start().await;
    echo.network.record_clients();
    let mut stream = greeted(&mut echo).await;
    push(&mut echo, &mut stream).await;
    let mut said = [&b"hello"[..], FRAME].concat();
    // While the connection lives, and when it has ended.
    for times in 1..=2 {
        echo.network.set(&[THERE], again);
        assert_eq!(echo.hear().await, said);
        let is_met = async {
            while echo.network.met(&[THERE]) < times {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(PATIENCE, is_met).await.expect("it counts");
        if times == 1 {
            expect_silence(&mut stream).await;
            say(&mut stream, b"more").await;
            assert_eq!(echo.hear().await, b"more");
            expect(&mut stream, b"more").await;
            said.extend_from_slice(b"more");
        }
        echo.hears_nothing().await;
        echo.network.set(&[THERE], Conditions::default());
        assert_eq!(echo.hear().await, b"", "the other connection ends with the fault");
        if times == 1 {
            stream.shutdown().await.unwrap();
            assert_eq!(echo.hear().await, b"", "so does this one, by itself");
        }
    }
    assert_eq!(echo.network.met(&[THERE]), 2);
}

#[tokio::test]
async fn a_long_connection_comes_again_piece_by_piece_up_to_a_limit() {
    let mut echo = Echo::start().await;
    echo.network.record_clients();
    let mut stream = greeted(&mut echo).await;
    push(&mut echo, &mut stream).await;
    let words = vec![7; 32 << 10];
    for _ in 0..10 {
        say(&mut stream, &words).await;
        expect(&mut stream, &words).await;
    }
    drop(stream);
    while !echo.hear().await.is_empty() {}
    echo.network.set(&[THERE], Conditions { comes_again: true, ..Conditions::default() });
    let mut heard = Vec::new();
    while heard.len() < 256 << 10 {
        heard.extend(echo.hear().await);
    }
    echo.hears_nothing().await;
    assert_eq!(heard.len(), 256 << 10);
    let (begins, rest) = heard.split_at(b"hello".len() + FRAME.len());
    assert_eq!(begins, [&b"hello"[..], FRAME].concat());
    assert!(rest.iter().all(|byte| *byte == 7));
}

#[tokio::test]
async fn only_what_clients_pushed_while_it_was_recorded_comes_again() {
    for (is_recorded, is_pushed, is_of_a_server) in
        [(false, true, false), (true, false, false), (true, true, true)]
    {
        let mut echo = Echo::start().await;
        if is_recorded {
            echo.network.record_clients();
        }
        if is_of_a_server {
            echo.network.belongs_to(std::process::id(), 2);
        }
        let mut stream = greeted(&mut echo).await;
        if is_pushed {
            push(&mut echo, &mut stream).await;
        }
        echo.network.set(&[THERE], Conditions { comes_again: true, ..Conditions::default() });
        echo.hears_nothing().await;
        // It is none that harms what is said meanwhile.
        say(&mut stream, b"more").await;
        expect(&mut stream, b"more").await;
        assert_eq!(echo.network.met(&[THERE]), 0, "{is_recorded} {is_pushed} {is_of_a_server}");
    }
}

#[tokio::test]
async fn a_servers_connections_go_over_its_own_wires() {
    let mut echo = Echo::start().await;
    echo.network.belongs_to(std::process::id(), 2);
    echo.network.set(&[THERE, BACK], Conditions::flow(Flow::Wait));
    let mut stream = greeted(&mut echo).await;
    echo.network.set(&[(Party::Node(1), Party::Node(2))], Conditions::flow(Flow::Wait));
    say(&mut stream, b"who am I?").await;
    assert_eq!(echo.hear().await, b"who am I?");
    expect_silence(&mut stream).await;
}
