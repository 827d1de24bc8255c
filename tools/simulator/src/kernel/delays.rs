//! How long a packet or a sync takes. Rare long delays let operations overtake each other.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::clock::{MICROSECOND, MILLISECOND, Nanos};

#[derive(Debug)]
pub(super) struct Delays {
    random: SmallRng,
    /// One in this many is long. It differs between histories.
    long_one_in: u32,
}

impl Delays {
    pub(super) fn new(seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        Delays { long_one_in: [20, 100, 1000][random.random_range(0..3)], random }
    }

    pub(super) fn packet(&mut self) -> Nanos {
        self.draw(200 * MICROSECOND)
    }

    pub(super) fn sync(&mut self) -> Nanos {
        self.draw(2 * MILLISECOND)
    }

    fn draw(&mut self, usual: Nanos) -> Nanos {
        let most = if self.random.random_ratio(1, self.long_one_in) { 25 * MILLISECOND } else { usual };
        self.random.random_range(usual / 10..most)
    }
}
