//! What a row costs in memory.

use super::*;

#[test]
fn a_row_costs_at_most_32_bytes_beside_its_floats() {
    for (dim, state) in [(16, 16), (64, 64), (9, 0)] {
        let shape = RowShape::plain(dim, state);
        let mut table = Table::new(shape);
        let mut key = 0_u64;
        let (mut worst, mut sum, mut count) = (0.0_f64, 0.0, 0.0);
        for rows in (25_000..=400_000).step_by(1000) {
            while table.len() < rows {
                key = key.wrapping_add(0x9e37_79b9_7f4a_7c15);
                table.insert(key);
            }
            let floats = rows as usize * shape.floats() * 4;
            let overhead = (table.memory_bytes() - floats) as f64 / rows as f64;
            worst = worst.max(overhead);
            (sum, count) = (sum + overhead, count + 1.0);
        }
        println!("{shape:?}: at most {worst:.1} bytes, {:.1} in the mean", sum / count);
        assert!(worst <= 32.0, "{shape:?}: {worst}");
    }
}

#[test]
fn a_count_costs_at_most_64_bytes_at_any_width() {
    // All rules together need five notes.
    for (dim, notes, limit) in [(4, 0, 40), (1024, 0, 40), (1024, 5, 64)] {
        let mut table = Table::new(RowShape { dim, state: dim, notes }).with_small_records();
        for count in 1..=100_000_u64 {
            let slot = table.insert(count.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            table.set_header(slot, RowHeader { version: 1, steps: 1, flags: RowHeader::COUNTING });
            if count >= 50_000 && count % 5_000 == 0 {
                let bytes = table.memory_bytes() as u64 / count;
                assert!(bytes <= limit, "{bytes} bytes each for {count} counts of dim {dim}");
            }
        }
    }
}

/// Rows come and go at the bound of a budget: what is free is room for others, not what a row costs.
#[test]
fn a_row_costs_no_more_when_others_have_left() {
    const RESIDENT: u64 = 40_000;
    let shape = RowShape::plain(16, 16);
    let mut table = Table::new(shape);
    let mut key = 0_u64;
    for _ in 0..40 {
        for _ in 0..RESIDENT / 10 {
            key = key.wrapping_add(0x9e37_79b9_7f4a_7c15);
            table.load(key, RowHeader { version: 1, ..RowHeader::default() }, &[1.0; 32]);
        }
        let beyond = table.resident().saturating_sub(RESIDENT);
        // Fits: a tenth of a small table.
        table.evict(beyond as u32, u32::MAX, |_, _, _| {});
    }
    assert_eq!(table.resident(), RESIDENT);
    let free = table.free_slots() as usize;
    assert_eq!(free as u64, RESIDENT / 10);
    assert!((table.free_bytes() - free * table.arena.row_bytes()) < free * 16, "rows, and a list of them");
    let floats = RESIDENT as usize * shape.floats() * 4;
    let overhead = (table.memory_bytes() - table.free_bytes() - floats) as f64 / RESIDENT as f64;
    assert!(overhead <= 32.0, "{overhead}");
}
