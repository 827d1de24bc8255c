//! Ports that stay reserved until the test's process ends, so that a killed server can come back on its own.

use evershard_chaos::ports::Reservation;

/// `count` ports where nobody listens.
pub(crate) fn free(count: usize) -> Vec<u16> {
    (0..count).map(|_| in_a_row(1)).collect()
}

/// The first of so many ports in a row where nobody listens.
pub(crate) fn in_a_row(count: u16) -> u16 {
    let reserve = |_| {
        let first = Reservation::new(0).ok()?;
        let rest = (1..count).map(move |offset| Reservation::new(first.port.checked_add(offset)?).ok());
        [Some(first)].into_iter().chain(rest).collect::<Option<Vec<_>>>()
    };
    (0..10_000).find_map(reserve).expect("free ports").leak()[0].port
}
