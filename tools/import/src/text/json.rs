//! Presents the objects of a JSON Lines file as records, with one cell for each key.

use std::collections::HashMap;
use std::io;

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::LINES;
use super::comments::is_fence;
use super::records::{CELLS_MAX, Record, Records, decode};
use crate::blob::Blob;
use crate::format::JSON_DOCUMENT;

/// An object's members in their order. Numbers stay text, so that long ids are not rounded.
struct Members<'a>(Vec<(String, &'a RawValue)>);

impl<'de> Deserialize<'de> for Members<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Members(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Members<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

/// The refusal of a line that people add to JSON.
fn stray(record: &Record) -> Option<io::Error> {
    match record.bytes.trim_ascii() {
        line if is_fence(line) => Some(record.error("is a Markdown code fence: remove both fences")),
        [b'#', ..] | [b'/', b'/' | b'*', ..] => Some(record.error(
            "is a comment, which JSON Lines does not allow: remove it, or pass --skip-lines for comments at the top",
        )),
        _ => None,
    }
}

/// Whether the first line, apart from comments and fences, is an object.
pub(super) fn starts_with_object(text: &[u8]) -> io::Result<bool> {
    let (mut records, mut record) = (Records::new(text, LINES, 0)?, Record::default());
    while records.read(&mut record)? {
        if record.used() > 0 && stray(&record).is_none() {
            return Ok(members(&record).is_ok_and(|found| !found.is_empty()));
        }
    }
    Ok(false)
}

fn members(record: &Record) -> io::Result<Vec<(String, &RawValue)>> {
    match serde_json::from_slice(&record.bytes) {
        Ok(Members(members)) => Ok(members),
        Err(error) if error.is_eof() && record.line == 1 => Err(io::Error::other(JSON_DOCUMENT)),
        Err(error) => Err(stray(record).unwrap_or_else(|| {
            let (column, cause) = (error.column(), cause(&record.bytes, error.column()).unwrap_or_default());
            record.error(format!("is not a valid JSON object at column {column}{cause}"))
        })),
    }
}

/// The common mistake, if any, at the byte where parsing stopped. `column` counts from 1.
fn cause(line: &[u8], column: usize) -> Option<&'static str> {
    let (before, rest) = line.split_at_checked(column.checked_sub(1)?)?;
    if rest.starts_with(b"NaN") {
        Some(": it has NaN, which JSON does not allow: remove the row, or give it numbers")
    } else if rest.starts_with(b"Infinity") {
        Some(": it has Infinity, which JSON does not allow: remove the row, or give it finite numbers")
    } else if rest.trim_ascii() == b","
        || (before.trim_ascii_end().ends_with(b",") && b"]}".contains(rest.first()?))
    {
        Some(": it has a trailing comma: remove it")
    } else {
        None
    }
}

/// The keys of all objects, in the order in which they first occur.
#[derive(Debug, Default)]
pub(super) struct Keys {
    pub(super) names: Vec<String>,
    places: HashMap<String, usize>,
    /// For each key, whether any of its values is not a string.
    pub(super) has_literals: Vec<bool>,
}

impl Keys {
    pub(super) fn scan(blob: &Blob, skipped_lines: u64) -> io::Result<Self> {
        let (mut records, mut record) =
            (Records::new(decode(blob)?, LINES, skipped_lines)?, Record::default());
        let (mut keys, mut rows, mut widest, mut has_scalars) = (Keys::default(), 0_u64, 0, false);
        while records.read(&mut record).map_err(|error| {
            if rows == 0 { io::Error::other(format!("{error}; perhaps {JSON_DOCUMENT}")) } else { error }
        })? {
            if record.used() == 0 {
                continue;
            }
            let members = members(&record)?;
            (rows, widest) = (rows + 1, widest.max(members.len()));
            for (name, value) in members {
                let place = *keys.places.entry(name).or_insert_with_key(|name| {
                    keys.names.push(name.clone());
                    keys.has_literals.push(false);
                    keys.names.len() - 1
                });
                keys.has_literals[place] |= !value.get().starts_with(['"', 'n']);
                has_scalars |= !value.get().starts_with(['[', '{']);
            }
            if keys.names.len() > CELLS_MAX.min(widest + 1024) {
                return Err(record.error(
                    "has yet another JSON key: give all objects the same keys, such as id and vector",
                ));
            }
        }
        if rows == 1 && !has_scalars && keys.names.len() > 1 {
            Err(io::Error::other(JSON_DOCUMENT))
        } else {
            Ok(keys)
        }
    }

    /// Replaces a line with its values. A missing key and null are empty cells.
    pub(super) fn split(&self, record: &mut Record) -> io::Result<()> {
        let (mut bytes, mut cells) = (Vec::with_capacity(record.bytes.len()), vec![0..0; self.names.len()]);
        for (name, value) in members(record)? {
            let start = bytes.len();
            match value.get() {
                "null" => {}
                text if text.starts_with('"') => bytes.extend(serde_json::from_str::<String>(text)?.bytes()),
                text => bytes.extend_from_slice(text.as_bytes()),
            }
            let place = self.places.get(&name).filter(|place| cells[**place].is_empty());
            cells[*place.ok_or_else(|| record.error(format!("repeats the JSON key {name:?}")))?] =
                start..bytes.len();
        }
        (record.bytes, record.cells, record.unsplit) = (bytes, cells, None);
        Ok(())
    }
}
