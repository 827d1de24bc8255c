//! What one push carries: rows of integers, so that sums are exact.

use std::ops::RangeInclusive;

use rand::RngExt;
use rand::rngs::StdRng;

/// Floats a row; all of a row are the same.
pub(super) const DIM: usize = 8;
const ROWS: usize = 24;
/// Ids that a single client pushes to.
const OWN_IDS: u64 = 256;
/// Ids that all clients push to, up to the highest there is.
const SHARED_IDS: u64 = 256;

/// The ids of a client's own.
pub(super) fn own_ids(client: u64) -> RangeInclusive<u64> {
    client * OWN_IDS..=client * OWN_IDS + (OWN_IDS - 1)
}

/// The ids of all.
pub(super) fn shared_ids() -> RangeInclusive<u64> {
    u64::MAX - (SHARED_IDS - 1)..=u64::MAX
}

/// Rows for some ids.
#[derive(Debug, Clone)]
pub(super) struct Batch {
    pub(super) ids: Vec<u64>,
    pub(super) gradients: Vec<i64>,
}

impl Batch {
    /// Half of it to own ids, half to those of all; ids repeat now and then. Gradients have both signs: however long a run is, the sums
    /// stay far below 2^24, up to which a float counts exactly.
    pub(super) fn draw(random: &mut StdRng, client: u64) -> Self {
        let mut batch = Batch { ids: Vec::with_capacity(ROWS), gradients: Vec::with_capacity(ROWS) };
        for row in 0..ROWS {
            let ids = if row % 2 == 0 { own_ids(client) } else { shared_ids() };
            batch.ids.push(random.random_range(ids));
            let size = random.random_range(1..=3);
            batch.gradients.push(if random.random() { size } else { -size });
        }
        batch
    }

    /// Row by row, as a push takes them.
    pub(super) fn floats(&self) -> Vec<f32> {
        self.gradients.iter().flat_map(|gradient| [*gradient as f32; DIM]).collect()
    }
}
