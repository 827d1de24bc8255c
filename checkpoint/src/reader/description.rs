//! A run's description, which is a note in the table of its local state.

use evershard_proto::key::key_of;
use evershard_proto::run::is_named_for;
use evershard_proto::state_table::{Note, bytes_of};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{Batch, Selection, TableRows};
use crate::manifest::Content;
use crate::target::{Target, TargetError};

/// What a run consists of.
#[derive(Debug, Clone, Deserialize, Serialize)]
pub struct Description {
    /// The run's name.
    pub name: String,
    /// All tables of its model.
    pub tables: Vec<String>,
    /// Those that it has never written to.
    #[serde(default)]
    pub read_only: Vec<String>,
    /// The other fields.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// A description that the commit which reaches `clock` puts in force.
#[derive(Deserialize)]
struct Next {
    clock: u64,
    description: Description,
}

impl Description {
    /// The one in force at the job's `clock`, from the texts of [`Note::Description`] and [`Note::Next`].
    #[must_use]
    pub fn at(clock: u64, description: &[u8], next: &[u8]) -> Option<Self> {
        let next = parse(next).filter(|next: &Next| next.clock <= clock);
        next.map(|next| next.description).or_else(|| parse(description))
    }

    /// That of the run with this state table and clock. Checkpoints of release 0.4.0 have none.
    ///
    /// # Errors
    /// A file is missing or damaged, or the store fails.
    pub async fn read(
        target: &Target,
        content: &Content,
        state_table: &str,
        clock: u64,
    ) -> Result<Option<Self>, TargetError> {
        let Some(table) = content.tables.iter().find(|table| table.name == state_table) else {
            return Ok(None);
        };
        let description = text_of(target, content, table.number, Note::Description).await?;
        Ok(Self::at(clock, &description, &text_of(target, content, table.number, Note::Next).await?))
    }

    /// Whether the run's last start has resident rows.
    #[must_use]
    pub fn has_spans(&self) -> bool {
        self.rest.get("has_spans").is_some_and(|value| value == true)
    }

    /// The tables that go back with the run.
    #[must_use]
    pub fn trained_tables(&self) -> Vec<String> {
        self.tables.iter().filter(|table| !self.read_only.contains(table)).cloned().collect()
    }

    /// What a table is called in a copy of the run that has this name.
    #[must_use]
    pub fn name_in_copy(&self, table: &str, copy: &str) -> String {
        if is_named_for(table, &self.name) {
            format!("{copy}{}", &table[self.name.len()..])
        } else {
            table.to_owned()
        }
    }

    /// That of a copy.
    #[must_use]
    pub fn of_copy(&self, copy: &str) -> Self {
        let mut new = self.clone();
        copy.clone_into(&mut new.name);
        let mut names = Vec::from_iter(new.tables.iter_mut().chain(&mut new.read_only));
        for (field, value) in &mut new.rest {
            let entries = value.as_object_mut().into_iter().flat_map(Map::values_mut);
            let values = entries.filter_map(|entry| match field.as_str() {
                "embeddings" => entry.get_mut("table"),
                "dense" | "tensors" => Some(entry),
                _ => None,
            });
            names.extend(
                values.filter_map(|value| if let Value::String(name) = value { Some(name) } else { None }),
            );
        }
        names.into_iter().for_each(|name| *name = self.name_in_copy(name, copy));
        if let Value::Array(former) = new.rest.entry("former_names").or_insert(Value::Array(Vec::new())) {
            former.push(self.name.clone().into());
        }
        new
    }
}

/// Python writes a file name that is not UTF-8 with lone surrogates, and 0.10.0 took such labels. They are read as U+FFFD.
pub(crate) fn parse<T: DeserializeOwned>(json: &[u8]) -> Option<T> {
    let mut text = json.to_vec();
    let unit_at = |at: usize| {
        let digits = json.get(at..at + 6)?.strip_prefix(br"\u")?;
        u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    };
    let mut at = 0;
    while at < json.len() {
        at += match (unit_at(at), unit_at(at + 6)) {
            (Some(0xd800..0xdc00), Some(0xdc00..0xe000)) => 12,
            (Some(0xd800..0xe000), _) => {
                text[at..at + 6].copy_from_slice(br"\ufffd");
                6
            }
            _ if json[at] == b'\\' => 2,
            _ => 1,
        };
    }
    serde_json::from_slice(&text).ok()
}

pub(crate) async fn text_of(
    target: &Target,
    content: &Content,
    table: u32,
    note: Note,
) -> Result<Vec<u8>, TargetError> {
    let mut text = Vec::<u8>::new();
    let mut batch = Batch::default();
    for id in note.ids() {
        let key = key_of(table, id);
        let selection = Selection { keys: key..=key, counting: false };
        TableRows::new(target, content, table, selection).next_batch(&mut batch).await?;
        let Some(row) = batch.row(0) else { break };
        text.extend(bytes_of(&row.values[..row.weights]));
        if text.last() == Some(&0) {
            break;
        }
    }
    text.retain(|byte| *byte != 0);
    Ok(text)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_label_with_a_lone_surrogate_is_read() {
        let stored = br#"{"name": "r", "tables": [], "stage": "a\udcff \ud83d\ude00 \\udcff \ud800"}"#;
        let described = Description::at(0, stored, b"").expect("a description");
        assert_eq!(described.rest["stage"], "a\u{fffd} \u{1f600} \\udcff \u{fffd}");
    }

    #[test]
    fn a_copy_renames_only_the_tables_that_have_the_name_of_the_run() {
        let described = |run: &str| {
            json!({
                "name": run, "stage": "a.0", "tables": [format!("{run}.0"), "ab.0"], "read_only": ["ab.0"],
                "embeddings": { "a.0": { "table": format!("{run}.0") } }, "dense": { "": format!("{run}.dense") },
            })
        };
        let next = json!({ "clock": 5, "description": described("a") }).to_string();
        assert!(Description::at(4, b"", next.as_bytes()).is_none());
        let copy = Description::at(5, b"", next.as_bytes()).unwrap().of_copy("b");
        let mut expected = described("b");
        expected["former_names"] = json!(["a"]);
        assert_eq!(serde_json::to_value(copy).unwrap(), expected);
    }
}
