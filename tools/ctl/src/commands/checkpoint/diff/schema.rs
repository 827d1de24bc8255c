//! What differs between two definitions of a table.

use std::collections::BTreeMap;

use evershard_checkpoint::manifest::TableEntry;
use prost::Message;
use serde::Serialize;
use serde_json::Value;

use crate::commands::table::definition_of;

/// A field of the definition that differs.
#[derive(Debug, Serialize)]
pub(super) struct FieldView {
    pub(super) field: String,
    pub(super) a: Value,
    pub(super) b: Value,
}

/// Which fields of two definitions differ. What is only in fields that this build does not know is called so.
pub(super) fn differences(a: &TableEntry, b: &TableEntry) -> Vec<FieldView> {
    let mut found = Vec::new();
    let mut differ = |field: &str, a: Value, b: Value| {
        if a != b {
            found.push(FieldView { field: field.to_owned(), a, b });
        }
    };
    if let (Ok(one), Ok(other)) = (a.decode(), b.decode()) {
        let (one, other) = (flat(definition_of(&one)), flat(definition_of(&other)));
        let names: std::collections::BTreeSet<&String> = one.keys().chain(other.keys()).collect();
        for name in names {
            let of = |fields: &BTreeMap<String, Value>| fields.get(name).cloned().unwrap_or(Value::Null);
            differ(name, of(&one), of(&other));
        }
    }
    if found.is_empty() && has_other_fields(a, b) {
        let what = |entry: &TableEntry| Value::from(format!("{} bytes", entry.definition.len()));
        found.push(FieldView {
            field: "definition (fields unknown to this build)".into(),
            a: what(a),
            b: what(b),
        });
    }
    found
}

/// `{"optimizer": {"lr": 1}}` as `optimizer.lr`.
fn flat(fields: Value) -> BTreeMap<String, Value> {
    let mut found = BTreeMap::new();
    let mut left = vec![(String::new(), fields)];
    while let Some((name, value)) = left.pop() {
        match value {
            Value::Object(fields) => {
                let dot = if name.is_empty() { "" } else { "." };
                left.extend(fields.into_iter().map(|(field, value)| (format!("{name}{dot}{field}"), value)));
            }
            value => drop(found.insert(name, value)),
        }
    }
    found
}

/// A fork's tables have other names, and the type of ids is only for their presentation.
fn has_other_fields(a: &TableEntry, b: &TableEntry) -> bool {
    let unknown = |entry: &TableEntry| {
        entry.decode().ok().map(|known| entry.definition.len().abs_diff(known.encoded_len()))
    };
    let is_renamed =
        a.name != b.name || a.decode().ok().map(|it| it.id_type) != b.decode().ok().map(|it| it.id_type);
    if is_renamed { unknown(a) != unknown(b) } else { a.definition != b.definition }
}

#[cfg(test)]
mod tests {
    use super::*;
    use evershard_proto::v1::{Optimizer, Sgd, TableDefinition, optimizer};

    fn entry(lr: f32) -> TableEntry {
        let optimizer = Optimizer { kind: Some(optimizer::Kind::Sgd(Sgd { lr })), ..Default::default() };
        let definition = TableDefinition {
            name: "items".into(),
            dim: 2,
            optimizer: Some(optimizer),
            ..Default::default()
        };
        let definition = definition.encode_to_vec();
        TableEntry {
            name: "items".into(),
            number: 4,
            definition,
            definition_version: 1,
            rows: 3,
            digest: "d".into(),
        }
    }

    #[test]
    fn fields_of_a_newer_build_are_called_so() {
        let (a, mut b) = (entry(0.5), entry(0.5));
        assert!(differences(&a, &b).is_empty());
        // Field 1000, a varint.
        b.definition.extend([0xc0, 0x3e, 1]);
        assert!(differences(&a, &b)[0].field.contains("unknown"));
        assert_eq!(differences(&a, &entry(0.25))[0].field, "optimizer.lr");
    }
}
