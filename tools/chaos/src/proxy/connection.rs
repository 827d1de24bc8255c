//! One connection through a door: its bytes, carried over a wire each way.
//!
//! Invariants:
//! - bytes arrive in their order; a connection that lost some never passes later ones;
//! - what was slow is not slow any more when the fault is over;
//! - in a pipe there are at most [`PIPE_PIECES`] pieces: a slow wire makes its sender wait.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::conditions::{Conditions, Flow};
use super::covered::first_covered;
use super::recorder::Recording;
use super::wire::Wire;

const PIECE_BYTES: usize = 16 << 10;
const PIPE_PIECES: usize = 16;
/// How long TCP waits before it sends again what was lost, the first time and the second. It is not lost a third time.
const SENT_AGAIN_AFTER: [Duration; 2] = [Duration::from_millis(200), Duration::from_millis(400)];
/// How long a server has for a request that was snared, before it learns that the caller gave up.
const SNARED_HEAD_START: Duration = Duration::from_millis(200);

/// Why a connection ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Closed,
    Reset,
    Forgotten,
}

/// Bytes on their way.
struct Piece {
    bytes: Vec<u8>,
    due: Instant,
}

/// Carries a connection until it ends. `there` is the wire from the caller to the server, `back` the other one; `recording` hears what the
/// caller says.
pub(super) async fn carry(
    mut caller: TcpStream,
    mut called: TcpStream,
    there: &Wire,
    back: &Wire,
    recording: Option<Recording>,
) {
    // Small frames of gRPC must not wait for each other.
    let _ = (caller.set_nodelay(true), called.set_nodelay(true));
    let end = {
        let (from_caller, to_caller) = caller.split();
        let (from_called, to_called) = called.split();
        tokio::select! {
            end = pass(from_caller, to_called, there, recording.as_ref()) => end,
            end = pass(from_called, to_caller, back, None) => end,
        }
    };
    match end {
        End::Closed => {}
        End::Reset => {
            // What is gone already need not be reset.
            let _ = (caller.set_zero_linger(), called.set_zero_linger());
        }
        End::Forgotten => {
            drop(called);
            stay_silent(&mut caller, there, back).await;
        }
    }
}

/// Takes what the caller says and answers nothing, until the fault is over.
async fn stay_silent(caller: &mut TcpStream, there: &Wire, back: &Wire) {
    let is_over = |now: &Conditions| now.flow != Flow::Forget;
    let over = async {
        there.until(is_over).await;
        back.until(is_over).await;
    };
    let mut ignored = vec![0; PIECE_BYTES];
    let closed = async { while matches!(caller.read(&mut ignored).await, Ok(1..)) {} };
    tokio::select! {
        () = over => {}
        () = closed => {}
    }
}

/// One direction.
async fn pass(from: ReadHalf<'_>, to: WriteHalf<'_>, wire: &Wire, recording: Option<&Recording>) -> End {
    let (pipe, arriving) = mpsc::channel(PIPE_PIECES);
    let delivering = deliver(to, arriving, wire);
    tokio::pin!(delivering);
    let end = tokio::select! {
        end = collect(from, wire, pipe, recording) => end,
        () = &mut delivering => return End::Closed,
    };
    if end == End::Closed {
        // What was said before the end still arrives.
        delivering.await;
    }
    end
}

/// Reads pieces, and says when they are due at the other end.
async fn collect(
    mut from: ReadHalf<'_>,
    wire: &Wire,
    pipe: mpsc::Sender<Piece>,
    recording: Option<&Recording>,
) -> End {
    let mut conditions = wire.watch();
    let mut before = Conditions::default();
    let (mut is_torn, mut unflipped_bytes) = (false, 0);
    // Its resend passes: a client rightly gives up on a message that is corrupted every time.
    let mut last_flipped = Vec::new();
    // When the wire is free for the next piece, and when the last one is due.
    let (mut free, mut due) = (Instant::now(), Instant::now());
    loop {
        let now = *conditions.borrow_and_update();
        if now != before {
            (before, free, due) = (now, Instant::now(), Instant::now());
        }
        match now.flow {
            Flow::Reset | Flow::Forget => {
                wire.meet();
                return if now.flow == Flow::Reset { End::Reset } else { End::Forgotten };
            }
            Flow::Pass | Flow::Wait if is_torn => return End::Closed,
            Flow::Wait => {
                wire.meet();
                match conditions.changed().await {
                    Ok(()) => continue,
                    Err(_) => return End::Closed,
                }
            }
            Flow::Pass | Flow::Lose => {}
        }
        let mut bytes = vec![0; PIECE_BYTES];
        let read = tokio::select! {
            biased;
            changed = conditions.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return End::Closed,
            },
            read = from.read(&mut bytes) => read,
        };
        let Ok(length @ 1..) = read else { return End::Closed };
        bytes.truncate(length);
        if let Some(recording) = recording {
            recording.add(&bytes);
        }
        if now != Conditions::default() && !now.spares_most() {
            wire.meet();
        }
        if now.flow == Flow::Lose {
            is_torn = true;
            continue;
        }
        if (1..length).contains(&now.packet_bytes_max) {
            wire.meet();
            wire.until(|now| now.packet_bytes_max == 0).await;
        }
        let snare = wire.snare.lock().clone().filter(|snare| snare.catches(&bytes));
        if let Some(snare) = &snare {
            snare.release.cancelled().await;
        }
        unflipped_bytes += length;
        if now.flip_every_bytes > 0
            && unflipped_bytes >= now.flip_every_bytes
            && let Some(covered) = first_covered(&bytes)
            && bytes[covered.clone()] != last_flipped
        {
            last_flipped = bytes[covered.clone()].to_vec();
            wire.meet();
            unflipped_bytes = 0;
            bytes[rand::random_range(covered)] ^= 1u8 << rand::random_range(0..8u32);
        }
        let lost = time_lost(now.lost_one_in);
        if !lost.is_zero() {
            wire.meet();
        }
        free = free.max(Instant::now()) + time_for(length, now.bytes_per_second);
        due = due.max(free + now.delay + now.jitter.mul_f64(rand::random()) + lost);
        if pipe.send(Piece { bytes, due }).await.is_err() {
            return End::Closed;
        }
        if snare.is_some() {
            sleep(SNARED_HEAD_START).await;
        }
    }
}

fn time_for(bytes: usize, bytes_per_second: u32) -> Duration {
    match bytes_per_second {
        0 => Duration::ZERO,
        rate => Duration::from_secs_f64(bytes as f64 / f64::from(rate)),
    }
}

/// How much later a piece comes because it was lost on its way, if it was.
fn time_lost(lost_one_in: u32) -> Duration {
    let is_lost = |_: &Duration| lost_one_in > 0 && rand::random_ratio(1, lost_one_in);
    SENT_AGAIN_AFTER.into_iter().take_while(is_lost).sum()
}

/// Writes pieces when they are due, or at once when nothing is slow any more.
async fn deliver(mut to: WriteHalf<'_>, mut arriving: mpsc::Receiver<Piece>, wire: &Wire) {
    while let Some(piece) = arriving.recv().await {
        tokio::select! {
            () = sleep_until(piece.due) => {}
            () = wire.until(|now| *now == Conditions::default()) => {}
        }
        if to.write_all(&piece.bytes).await.is_err() {
            return;
        }
    }
}
