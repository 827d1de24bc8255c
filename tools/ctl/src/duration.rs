//! Lengths of time, as people read them.

use std::time::Duration;

/// For example `1h 5m`. Longer times leave out the small units.
pub(crate) fn duration(ms: u64) -> String {
    let unit_ms = match ms {
        ..10_000 => 100,
        10_000..3_600_000 => 1000,
        3_600_000..86_400_000 => 60_000,
        _ => 3_600_000,
    };
    humantime::format_duration(Duration::from_millis(ms - ms % unit_ms)).to_string()
}

/// For example `5m 3s ago`.
pub(crate) fn ago(ms: u64) -> String {
    format!("{} ago", duration(ms - ms % 1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longer_times_leave_out_the_small_units() {
        assert_eq!(
            [1_550, 61_500, 3_661_000, 90_060_000].map(duration),
            ["1s 500ms", "1m 1s", "1h 1m", "1day 1h"]
        );
        assert_eq!(ago(999), "0s ago");
    }
}
