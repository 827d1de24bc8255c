//! Finds the Python values in a pickle that could have one element for each row.

use std::io::Read;
use std::ops::RangeInclusive;

use super::pickle::{Id, Pickle, Value};
use super::tensors::{NAME_BYTES_MAX, child_name, key_text};
use crate::unread::{Holds, Unread, rows_of_keys};

/// Callables whose results hold one value, or describe one.
const SINGLE: [&str; 10] =
    ["scalar", "dtype", "Size", "device", "Timestamp", "Path", "datetime", "date", "Decimal", "UUID"];
const FRAMES: [&str; 4] = ["pandas.", "polars.", "pyarrow.", "datasets."];

/// The values of a pickle that is all of a file or an array called `name`.
pub(crate) fn of_stream(input: &mut dyn Read, name: &str, what: &'static str) -> Vec<Unread> {
    let Ok(pickle) = Pickle::read(input) else { return vec![Unread::opaque(name.into(), what)] };
    find(&pickle).into_iter().map(|entry| Unread { name: name.into(), what, ..entry }).collect()
}

/// Visits each value once, under the first name that leads to it.
pub(super) fn find(pickle: &Pickle) -> Vec<Unread> {
    let mut scan = Scan { pickle, found: Vec::new() };
    let (mut seen, mut stack) = (vec![false; pickle.values.len()], vec![(pickle.root, String::new())]);
    while let Some((id, name)) = stack.pop() {
        for (child, key) in scan.visit(id, &name) {
            let is_container =
                matches!(pickle.values[child], Value::List(_) | Value::Object { .. } | Value::Bytes(_));
            if is_container && !std::mem::replace(&mut seen[child], true) && stack.len() < ENTRIES_MAX {
                let key = match key {
                    Key::Index(at) => Some(at.to_string()),
                    Key::Value(key) => Some(key_text(pickle, key)),
                    Key::None => None,
                };
                let key = key.filter(|_| name.len() < NAME_BYTES_MAX);
                stack.push((child, key.map_or_else(|| name.clone(), |key| child_name(&name, &key))));
            }
        }
    }
    scan.found
}

/// Bounds the memory. A pickle with more containers than this has a long list or dict of them, which is reported.
const ENTRIES_MAX: usize = 1 << 14;

/// What a value is called within its parent.
enum Key {
    Index(u32),
    Value(Id),
    None,
}

struct Scan<'a> {
    pickle: &'a Pickle,
    found: Vec<Unread>,
}

impl Scan<'_> {
    fn add(&mut self, name: &str, what: &'static str, rows: RangeInclusive<u64>, holds: Holds) {
        let is_new = |last: &Unread| (&*last.name, &last.rows) != (name, &rows);
        if *rows.end() > 1 && self.found.last().is_none_or(is_new) && self.found.len() < ENTRIES_MAX {
            self.found.push(Unread { name: name.into(), what, rows, holds });
        }
    }

    /// The callable that makes a value, as `module.name`.
    fn maker(&self, id: Id) -> &str {
        let Value::Object { call: Some((function, _)), .. } = self.pickle.values[id] else { return "" };
        self.pickle.text(function).unwrap_or_default()
    }

    fn is_single(&self, id: Id) -> bool {
        let maker = self.maker(id);
        SINGLE.iter().any(|single| maker.ends_with(single)) || maker.ends_with("_unpickle_timestamp")
    }

    fn is_key(&self, id: Id) -> bool {
        matches!(
            self.pickle.values[id],
            Value::Int(_) | Value::Text(_) | Value::Bytes(_) | Value::Float { is_whole: true }
        ) || self.is_single(id)
    }

    /// Returns the children to visit, each with its key.
    fn visit(&mut self, id: Id, name: &str) -> Vec<(Id, Key)> {
        let pickle = self.pickle;
        match &pickle.values[id] {
            Value::Bytes(count) => self.add(name, "raw bytes", 1..=*count, Holds::Either),
            Value::List(items) => {
                let inner = if self.list(items, name) { &items[..] } else { &[] };
                return inner.iter().zip(0..).map(|(item, at)| (*item, Key::Index(at))).collect();
            }
            Value::Object { call, items, state } => {
                let arguments = call.map_or(&[][..], |(_, arguments)| pickle.list(arguments));
                if !self.is_single(id) && self.call(id, arguments, *state, name) {
                    let entries = items.as_chunks::<2>().0;
                    self.dict(entries, name);
                    let inner = arguments.iter().chain(state).map(|item| (*item, Key::None));
                    return entries
                        .iter()
                        .map(|[key, value]| (*value, Key::Value(*key)))
                        .chain(inner)
                        .collect();
                }
            }
            _ => {}
        }
        Vec::new()
    }

    /// Returns whether the items may hold more.
    fn list(&mut self, items: &[Id], name: &str) -> bool {
        let (values, count) = (&self.pickle.values, items.len() as u64);
        let all = |holds: &dyn Fn(Id) -> bool| count > 1 && items.iter().all(|item| holds(*item));
        let is_floats =
            |id| self.pickle.list(id).iter().take(8).any(|item| matches!(values[*item], Value::Float { .. }));
        let is_row = |id| matches!(values[id], Value::List(_)) || self.maker(id).contains("._re");
        if all(&|id| matches!(values[id], Value::Text(_))) {
            self.add(name, "a Python list inside another value", rows_of_keys(count), Holds::Ids);
        } else if all(&|id| self.is_key(id)) {
            self.add(
                name,
                "a Python list of floats, or one inside another value",
                count..=count + count / 100,
                Holds::Ids,
            );
        } else if all(&is_row) {
            let is_matrix = all(&|id| {
                is_floats(id) && !matches!(values[self.pickle.list(id)[0]], Value::Int(_) | Value::Text(_))
            });
            let holds = if is_matrix { Holds::Vectors } else { Holds::Either };
            self.add(name, "a Python list of lists or tensors", count..=count, holds);
            return !is_matrix;
        } else if all(&|id| matches!(values[id], Value::Object { .. })) {
            self.add(name, "a Python list of objects", count..=count, Holds::Either);
            return true;
        } else {
            return true;
        }
        false
    }

    /// A dict is an index if its values are row numbers, or if its keys are numbers and its values are plain.
    fn dict(&mut self, entries: &[[Id; 2]], name: &str) {
        let (pickle, count) = (self.pickle, entries.len() as u64);
        let is_row =
            |id| pickle.count(id).is_some_and(|row| row < count + 8) || self.maker(id).ends_with("scalar");
        let is_plain = |id| self.is_key(id) || matches!(pickle.values[id], Value::List(_));
        let is_text = |id| matches!(pickle.values[id], Value::Text(_));
        let has_lists = entries.iter().all(|[_, value]| matches!(pickle.values[*value], Value::List(_)));
        let is_index = count > SETTINGS_MAX
            || has_lists
            || entries.iter().all(|[_, value]| is_row(*value))
            || entries.iter().all(|[key, value]| !is_text(*key) && is_plain(*value));
        let is_state = entries.iter().any(|[_, value]| self.maker(*value).starts_with("torch."));
        if count > 1 && is_index && !is_state {
            let has_keys = entries.iter().all(|[_, value]| self.is_key(*value));
            self.add(
                name,
                "a Python dict",
                rows_of_keys(count),
                if has_keys { Holds::Ids } else { Holds::Either },
            );
        }
    }

    /// Returns whether the object's content is worth visiting.
    fn call(&mut self, id: Id, arguments: &[Id], state: Option<Id>, name: &str) -> bool {
        let (pickle, maker) = (self.pickle, self.maker(id));
        if FRAMES.iter().any(|module| maker.starts_with(module)) {
            self.add(name, "a pickled data frame, series or index", 1..=u64::MAX, Holds::Either);
        } else if maker.starts_with("numpy.")
            && (maker.ends_with("._reconstruct") || maker.ends_with("._frombuffer"))
        {
            let state = state.map_or(&[][..], |state| pickle.list(state));
            let shape = state.get(1).or(arguments.get(2)).and_then(|shape| pickle.counts(*shape));
            let Some(shape) = shape.filter(|shape| !shape.is_empty()) else { return true };
            let is_matrix = shape.iter().filter(|size| **size > 1).count() > 1;
            let holds = if is_matrix { Holds::Vectors } else { Holds::Ids };
            let rows = if is_matrix { shape[0] } else { shape.iter().copied().max().unwrap_or(0) };
            self.add(name, "a pickled NumPy array", rows..=rows.saturating_add(rows / 100), holds);
        } else if maker == "_codecs.encode" {
            let count = arguments.first().and_then(|text| pickle.text(*text)).map_or(0, str::len);
            self.add(name, "raw bytes", 1..=count as u64, Holds::Either);
        } else if maker.ends_with("range") {
            let bounds: Vec<u64> = arguments.iter().filter_map(|bound| pickle.count(*bound)).collect();
            match bounds[..] {
                [0, _, 1] => {}
                [start, stop, step] if step > 0 => {
                    let count = stop.saturating_sub(start).div_ceil(step);
                    self.add(name, "a Python range", count..=count, Holds::Ids);
                }
                _ => self.add(name, "a Python range", 1..=u64::MAX, Holds::Ids),
            }
        } else {
            return !(maker.starts_with("torch.") && maker.contains("._rebuild_"));
        }
        false
    }
}

/// A dict with more entries than this is not one of settings.
const SETTINGS_MAX: u64 = 256;
