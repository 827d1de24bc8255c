//! Size settings: plain bytes, or a number with a unit such as `4GiB` or `500MB`.

use serde::{Deserialize, Deserializer, de};

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a size: use bytes, or a number with a unit such as 512MiB or 4GB")]
pub(super) struct SizeError(String);

pub(super) fn parse(text: &str) -> Result<u64, SizeError> {
    let with_unit = || {
        let bytes = text.parse::<bytesize::ByteSize>().ok()?.as_u64();
        // The library saturates on overflow and rounds down, and 0 often means "unlimited".
        let is_zero = !text.contains(|digit| ('1'..='9').contains(&digit));
        (bytes < u64::MAX && (bytes > 0 || is_zero)).then_some(bytes)
    };
    text.parse().ok().or_else(with_unit).ok_or_else(|| SizeError(text.to_owned()))
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(source: D) -> Result<u64, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected bytes, or a size such as \"4GiB\"")]
    enum Size {
        Bytes(u64),
        Text(String),
    }
    match Size::deserialize(source)? {
        Size::Bytes(bytes) => Ok(bytes),
        Size::Text(text) => parse(&text).map_err(de::Error::custom),
    }
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn sizes_are_read_exactly_or_refused() {
        for (text, bytes) in
            [("0", 0), ("77", 77), ("4GiB", 4 << 30), ("1.5 mib", 3 << 19), ("2GB", 2_000_000_000)]
        {
            assert_eq!(parse(text).unwrap(), bytes, "{text}");
        }
        for text in ["", "GiB", "-1", "-1GiB", "1,5GiB", "1 5GiB", "4 gigs", "0.5", "0.5B", "99999999999PiB"]
        {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
