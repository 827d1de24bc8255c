//! What can happen to the bytes that travel from one party to another.

use std::time::Duration;

/// Whether bytes arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Flow {
    /// They do.
    #[default]
    Pass,
    /// Not before the fault is over: what a cut network loses, TCP sends again.
    Wait,
    /// They never do. A connection that lost some ends with the fault: what follows has no meaning.
    Lose,
    /// Half-open: the called side is gone, and nobody tells the caller.
    Forget,
    /// Connections are reset, and new ones too.
    Reset,
}

/// The state of one wire. The default harms nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Conditions {
    pub flow: Flow,
    /// Everything arrives this much later.
    pub delay: Duration,
    /// And up to this much more, drawn for each piece; the order stays.
    pub jitter: Duration,
    /// 0: no limit.
    pub bytes_per_second: u32,
    /// One piece in so many is lost: it comes when TCP has noticed and sent it again, and what follows waits for it. 0: none.
    pub lost_one_in: u32,
    /// A larger piece does not arrive before the fault is over, and what follows waits for it. 0: no limit.
    pub packet_bytes_max: usize,
    /// A bit flips where a checksum covers it (`covered`), once in so many bytes. 0: never.
    pub flip_every_bytes: usize,
    /// Between clients and a server: what they said on connections on which they pushed is said to it again (`replay`).
    pub comes_again: bool,
}

impl Conditions {
    /// Only the flow is another.
    pub fn flow(flow: Flow) -> Self {
        Conditions { flow, ..Conditions::default() }
    }

    /// Most pieces pass as if nothing were wrong.
    pub(super) fn spares_most(&self) -> bool {
        self.lost_one_in > 0 || self.packet_bytes_max > 0 || self.flip_every_bytes > 0 || self.comes_again
    }
}
