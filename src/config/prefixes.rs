//! Matches checkpoint locations against `checkpoint_prefixes`.

use url::Url;

/// Parsing resolves `.` and `..`. An encoded separator is refused, because it would bring them back when decoded.
pub(super) fn parse(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok().filter(|url| !url.cannot_be_a_base())?;
    let path = url.path().to_ascii_lowercase();
    (!path.contains("%2f") && !path.contains("%5c")).then_some(url)
}

/// Compares whole path segments: `/backup` does not contain `/backup2`.
#[must_use]
pub fn contains(prefix: &str, location: &str) -> bool {
    let (Some(prefix), Some(location)) = (parse(prefix), parse(location)) else { return false };
    let below = location.path().strip_prefix(prefix.path().trim_end_matches('/'));
    (prefix.scheme(), prefix.authority()) == (location.scheme(), location.authority())
        && below.is_some_and(|below| below.is_empty() || below.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_cannot_leave_its_prefix() {
        for inside in ["file:///backup", "file:///backup/", "file:///backup/a/../b"] {
            assert!(contains("file:///backup/", inside), "{inside}");
        }
        for outside in [
            "file:///backup2",
            "file:///backup/../etc",
            "file:///backup/%2e%2e/etc",
            "file:///backup/..%2Fetc",
            "file:///backup\\..\\etc",
            "s3://backup",
            "/backup",
        ] {
            assert!(!contains("file:///backup", outside), "{outside}");
        }
        assert!(contains("s3://models", "s3://models/run-1"));
        assert!(!contains("s3://models", "s3://models-2/run-1"));
        assert!(!contains("s3://models/a", "s3://models/a/../b"));
        assert!(!contains("abfss://one@account/a", "abfss://two@account/a"));
    }
}
