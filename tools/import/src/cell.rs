//! One element of an input file, and its conversion to a weight or an id.

/// An element as the file stores it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Cell<'a> {
    Int(i128),
    /// A value, and the precision of its type in bits.
    Float(f64, u32),
    Text(&'a [u8]),
}

/// The error says what is wrong with the element.
pub(crate) type Convert<T> = fn(Cell<'_>) -> Result<T, String>;

pub(crate) const HASH_ADVICE: &str =
    ": pass --hash-ids if these strings are the keys, and otherwise --ids or --row-numbers";
const SHOWN_BYTES: usize = 40;

pub(crate) fn quoted(text: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(&text[..text.len().min(SHOWN_BYTES)]))
}

/// Parses a number with a decimal point or a decimal comma.
pub(crate) fn number(text: &[u8]) -> Option<f64> {
    fast_float2::parse(text).ok().or_else(|| {
        let text = std::str::from_utf8(text).ok()?.trim();
        match text.split_once(',') {
            None => text.parse().ok(),
            Some((whole, fraction)) if !fraction.is_empty() && !fraction.contains(',') => {
                [whole, fraction].join(".").parse().ok()
            }
            Some(_) => None,
        }
    })
}

/// How pandas, R, databases and spreadsheets write a missing value.
pub(crate) fn is_missing(text: &[u8]) -> bool {
    matches!(
        text.trim_ascii(),
        b"" | b"NA" | b"N/A" | b"#N/A" | b"<NA>" | b"null" | b"NULL" | b"None" | b"\\N"
    )
}

/// Whether bytes cannot be the start of UTF-8 text.
pub(crate) fn is_binary(bytes: &[u8]) -> bool {
    bytes.iter().any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace())
        || std::str::from_utf8(bytes).is_err_and(|error| error.error_len().is_some())
}

pub(crate) fn text(cell: Cell<'_>) -> Result<Vec<u8>, String> {
    if let Cell::Text(text) = cell { Ok(text.to_vec()) } else { Err("it holds numbers, not strings".into()) }
}

/// The canonical text of a UUID's 16 bytes, as Python's `str` gives it.
pub(crate) fn uuid(raw: &[u8]) -> String {
    let byte = |(at, byte): (usize, &u8)| {
        format!("{}{byte:02x}", if [4, 6, 8, 10].contains(&at) { "-" } else { "" })
    };
    raw.iter().enumerate().map(byte).collect()
}

pub(crate) fn integer(text: &[u8]) -> Option<i128> {
    std::str::from_utf8(text).ok()?.trim().parse().ok()
}

/// Rounds to f32. Values beyond its range become infinite.
pub(crate) fn weight(cell: Cell<'_>) -> Result<f32, String> {
    match cell {
        Cell::Int(value) => Ok(value as f32),
        Cell::Float(value, _) => Ok(value as f32),
        Cell::Text(text) => {
            number(text).map(|value| value as f32).ok_or_else(|| format!("{} is not a number", quoted(text)))
        }
    }
}

/// A negative id becomes its two's complement, which is how PyTorch holds ids above 2^63.
pub(crate) fn id(cell: Cell<'_>) -> Result<u64, String> {
    match cell {
        Cell::Int(value) => u64::try_from(value)
            .or_else(|_| i64::try_from(value).map(i64::cast_unsigned))
            .map_err(|_| format!("id {value} does not fit in 64 bits")),
        Cell::Float(value, _) if value.fract() != 0.0 => Err(format!("id {value} is not an integer")),
        Cell::Float(value, bits) if value.abs() < (1_u64 << bits) as f64 => id(Cell::Int(value as i128)),
        Cell::Float(value, _) => {
            Err(format!("id {value} is a float that may have been rounded: save ids as integers"))
        }
        Cell::Text(text) => match (integer(text), number(text)) {
            (Some(value), _) => id(Cell::Int(value)),
            (None, Some(value)) if is_exact(text, value) => id(Cell::Float(value, f64::MANTISSA_DIGITS)),
            (None, Some(_)) => Err(format!(
                "id {} may be rounded or have a thousands separator: save ids as plain integers",
                quoted(text)
            )),
            (None, None) if text.trim_ascii().is_empty() => Err("an id is empty".into()),
            (None, None) => Err(format!("id {} is not an integer{HASH_ADVICE}", quoted(text))),
        },
    }
}

/// 1 for a negative id, and 0 for any other.
pub(crate) fn is_negative(cell: Cell<'_>) -> Result<u64, String> {
    Ok(u64::from(weight(cell)? < 0.0))
}

/// Differs for keys that [`id`] reads as one, such as `007` and `7`, or -1 and 2^64 - 1.
pub(crate) fn spelling(cell: Cell<'_>) -> Result<u64, String> {
    let number = match cell {
        Cell::Text(_) => return hashed_id(cell),
        Cell::Int(value) => value,
        Cell::Float(value, _) => value as i128,
    };
    hashed_id(Cell::Text(number.to_string().as_bytes()))
}

/// Spreadsheets write 1000 as `1.000`, and long ids as `1.23457E+15`.
fn is_exact(text: &[u8], value: f64) -> bool {
    let mantissa = text.iter().take_while(|byte| !byte.eq_ignore_ascii_case(&b'e'));
    let digits = mantissa.filter(|byte| byte.is_ascii_digit()).take(20).count();
    !may_be_grouped(text) && value.abs() < 10_u128.pow(digits as u32) as f64
}

/// Whether the point or comma of a number could be a thousands separator.
pub(crate) fn may_be_grouped(text: &[u8]) -> bool {
    let text = text.trim_ascii();
    let text = text.trim_prefix(b"-");
    text.len() <= 7 && matches!(text, [b'1'..=b'9', .., b'.' | b',', _, b'0'..=b'9', _])
}

/// The same hash as `evershard.hash_ids` in Python.
pub(crate) fn hashed_id(cell: Cell<'_>) -> Result<u64, String> {
    let Cell::Text(text) = cell else { return Err("--hash-ids needs strings, and these are numbers".into()) };
    if text.is_empty() || std::str::from_utf8(text).is_err() {
        return Err(format!("key {} is empty or not UTF-8", quoted(text)));
    }
    let mut digest = [0; 8];
    digest.copy_from_slice(blake2b_simd::Params::new().hash_length(8).hash(text).as_bytes());
    Ok(u64::from_le_bytes(digest))
}
