//! Row ids as command-line arguments.

/// Accepts decimal, `0x` hexadecimal, and negative numbers (two's complement).
pub fn parse_id(text: &str) -> Result<u64, String> {
    let parsed = match text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        Some(digits) => u64::from_str_radix(digits, 16).ok(),
        None if text.starts_with('-') => text.parse::<i64>().ok().map(i64::cast_unsigned),
        None => text.parse().ok(),
    };
    parsed.ok_or_else(|| "not a 64-bit number".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_u64_is_an_id() {
        assert_eq!(parse_id("0"), Ok(0));
        assert_eq!(parse_id("18446744073709551615"), Ok(u64::MAX));
        assert_eq!(parse_id("0xff"), Ok(255));
        assert_eq!(parse_id("0xFFFFFFFFFFFFFFFE"), Ok(u64::MAX - 1));
        assert_eq!(parse_id("-9223372036854775808"), Ok(1 << 63));
        assert_eq!(parse_id("-1"), Ok(u64::MAX));
        for wrong in ["", "x", "18446744073709551616", "0x", "1.5", "--1"] {
            assert!(parse_id(wrong).is_err(), "{wrong}");
        }
    }
}
