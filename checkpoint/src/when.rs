//! When something was, for people: what checkpoints and archives say in milliseconds since 1970.

/// UTC, to the second, like `2026-12-02 09:30:00`.
#[must_use]
pub fn when(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(chrono::DateTime::from_timestamp_millis);
    time.map_or_else(|| format!("{ms} ms after 1970"), |time| time.format("%F %T").to_string())
}

#[cfg(test)]
mod tests {
    use super::when;

    #[test]
    fn dates_are_those_of_the_calendar() {
        assert_eq!(when(0), "1970-01-01 00:00:00");
        assert_eq!(when(951_782_399_999), "2000-02-28 23:59:59");
        assert_eq!(when(951_782_400_000), "2000-02-29 00:00:00");
        assert_eq!(when(1_796_169_600_000), "2026-12-02 00:00:00");
    }
}
