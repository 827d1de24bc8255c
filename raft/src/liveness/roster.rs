//! A node's reply to a ping: which leader each of its replicas supports.
//!
//! A ping is a version byte and the digest (u64) of the roster that its sender has. The reply is a version byte and a flag.
//! If the digest is outdated, a count (u32) and the claims follow: replica, group, term, leader and membership, each u64.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};

use crate::cursor::{DecodeError, Reader};

const VERSION: u8 = 1;
const CLAIM_BYTES: usize = 5 * 8;

/// From a leader: "I lead". From a follower: "I see the leader's claim and need no heartbeats".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) group: u64,
    pub(crate) term: u64,
    pub(crate) leader: u64,
    /// The log index of the membership, so that a removed replica stops matching its former leader.
    pub(crate) membership: u64,
}

impl Claim {
    fn words(self, replica: u64) -> [u64; 5] {
        [replica, self.group, self.term, self.leader, self.membership]
    }

    fn hash(self, replica: u64) -> u64 {
        self.words(replica).into_iter().fold(1, |hash: u64, word| {
            let product = (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            product ^ (product >> 29)
        })
    }
}

/// Claims by replica id.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Roster {
    claims: BTreeMap<u64, Claim>,
    digest: u64,
}

impl Roster {
    pub(crate) fn get(&self, replica: u64) -> Option<Claim> {
        self.claims.get(&replica).copied()
    }

    pub(crate) fn set(&mut self, replica: u64, claim: Option<Claim>) {
        let before = match claim {
            Some(claim) => self.claims.insert(replica, claim),
            None => self.claims.remove(&replica),
        };
        for changed in before.into_iter().chain(claim) {
            self.digest ^= changed.hash(replica);
        }
    }

    pub(crate) fn led(&self) -> impl Iterator<Item = Claim> {
        self.claims.iter().filter(|(replica, claim)| claim.leader == **replica).map(|(_, claim)| *claim)
    }

    pub(crate) fn ping(&self) -> Bytes {
        std::iter::once(VERSION).chain(self.digest.to_le_bytes()).collect()
    }

    pub(crate) fn reply(&self, ping: Bytes) -> Result<Bytes, DecodeError> {
        let mut reader = Reader::new(ping);
        reader.version(VERSION, "ping version")?;
        let is_outdated = reader.u64("ping digest")? != self.digest;
        reader.end("ping")?;
        let mut out = BytesMut::from(&[VERSION, u8::from(is_outdated)][..]);
        if is_outdated {
            out.put_u32_le(self.claims.len() as u32);
            let words = self.claims.iter().flat_map(|(replica, claim)| claim.words(*replica));
            words.for_each(|word| out.put_u64_le(word));
        }
        Ok(out.freeze())
    }

    /// `None` if the roster is unchanged.
    pub(crate) fn decode(reply: Bytes) -> Result<Option<Self>, DecodeError> {
        let mut reader = Reader::new(reply);
        reader.version(VERSION, "roster version")?;
        let mut roster = reader.flag("roster flag")?.then(Self::default);
        if let Some(roster) = &mut roster {
            for _ in 0..reader.count(CLAIM_BYTES, "claims")? {
                let mut word = || reader.u64("claim");
                let replica = word()?;
                roster.set(
                    replica,
                    Some(Claim { group: word()?, term: word()?, leader: word()?, membership: word()? }),
                );
            }
        }
        reader.end("roster")?;
        Ok(roster)
    }
}

#[cfg(test)]
mod tests {
    use evershard_formats::{bytes_or_damaged, frugal};

    use super::*;

    fn roster(term: u64) -> Roster {
        let mut roster = Roster::default();
        for replica in 1..4 {
            roster.set(replica, Some(Claim { group: replica, term, leader: 2, membership: 0 }));
        }
        roster
    }

    #[test]
    fn claims_are_sent_only_when_they_differ() {
        let ask = |known: Roster| Roster::decode(roster(2).reply(known.ping()).unwrap()).unwrap();
        assert_eq!(ask(roster(2)), None);
        assert_eq!(ask(roster(1)), Some(roster(2)));
        assert_eq!(ask(Roster::default()), Some(roster(2)));
    }

    proptest::proptest! {
        #[test]
        fn fuzz_pings(bytes in bytes_or_damaged(proptest::sample::select(vec![
            roster(1).ping().to_vec(),
            roster(2).reply(roster(1).ping()).unwrap().to_vec(),
        ]))) {
            let bytes = Bytes::from(bytes);
            frugal(bytes.len(), || {
                let _ = roster(1).reply(bytes.clone());
                let _ = Roster::decode(bytes.clone());
            });
        }
    }
}
