//! Finds the tensors of a model in a local state. `python/evershard/_local_state/objects.py` and `codec.py` write it.
//!
//! ```text
//! a state:    frame of the header | section 0 | a version for each distinct rank
//! a version:  frame of the list of objects | section 1
//! a frame:    length (8 bytes) | JSON
//! ```
//!
//! Invariant: every size is checked against the stored bytes before anything of that size is allocated.

use std::collections::{BTreeMap, HashMap};

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use serde_json::value::RawValue;

use super::LayersError::{self, Format};
use super::dtype::Kind;
use super::stored::{Blob, StateRows};
use crate::reader::description::parse;

/// The position of the model among a run's objects.
const MODEL: usize = 1;
/// What `torch.compile`, activation checkpointing and FSDP add to a key.
const WRAPPERS: [&str; 3] = ["_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module"];

/// A parameter or a buffer.
#[derive(Debug)]
pub struct Layer {
    /// Its key in the model's `state_dict()`, without the names of wrappers.
    pub name: String,
    /// Such as `float32`.
    pub dtype: String,
    /// Of the whole tensor, also if the ranks have shards of it.
    pub shape: Vec<u64>,
    pub(super) kind: Kind,
    bytes: Bytes,
}

/// The bytes of a tensor, in row-major order.
#[derive(Debug)]
struct Bytes {
    size: u64,
    place: Place,
}

#[derive(Debug)]
enum Place {
    /// With the offset.
    Stored(Blob, u64),
    /// Shards that take turns. Each has this many stripes, one for each position in the dimensions before the sharded one.
    Joined(u64, Vec<Bytes>),
}

impl Layer {
    /// Whether it has floating-point numbers, and not counts, flags or quantized codes.
    #[must_use]
    pub fn is_float(&self) -> bool {
        !matches!(self.kind, Kind::Signed(_) | Kind::Unsigned(_))
    }

    pub(super) fn rows(&self) -> u64 {
        if self.bytes.size == 0 { 0 } else { self.shape.first().copied().unwrap_or(1) }
    }

    pub(super) fn row_bytes(&self) -> u64 {
        self.bytes.size.checked_div(self.rows()).unwrap_or(0)
    }

    /// The values of a row.
    pub(super) fn width(&self) -> u64 {
        self.row_bytes() / self.kind.bytes()
    }

    pub(super) fn read(&self, rows: &StateRows, offset: u64, bytes: &mut [u8]) -> Result<(), LayersError> {
        self.bytes.read(rows, offset, bytes)
    }
}

impl Bytes {
    fn read(&self, rows: &StateRows, mut offset: u64, mut bytes: &mut [u8]) -> Result<(), LayersError> {
        let (stripes, shards) = match &self.place {
            Place::Stored(blob, start) => return rows.fill(*blob, start.saturating_add(offset), bytes),
            Place::Joined(stripes, shards) => (*stripes, shards),
        };
        let turn = self.size / stripes;
        while !bytes.is_empty() {
            let mut within = offset % turn;
            for shard in shards {
                let stripe = shard.size / stripes;
                let count = stripe.saturating_sub(within).min(bytes.len() as u64);
                if count > 0 {
                    let (some, rest) = bytes.split_at_mut(count as usize);
                    shard.read(rows, offset / turn * stripe + within, some)?;
                    bytes = rest;
                    offset += count;
                }
                within = within.saturating_sub(stripe);
            }
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) layers: Vec<Layer>,
    pub(super) skipped: Vec<String>,
}

#[derive(Deserialize)]
struct Header {
    /// The version of each rank.
    ranks: Vec<usize>,
    /// Of section 0, and of each version.
    sizes: Vec<u64>,
}

/// The state of a module on one rank.
struct Module {
    /// Those that are encoded as lists, as tensors are.
    entries: Vec<(String, Vec<Value>)>,
    blob: Blob,
    sections: [u64; 2],
}

/// The layers of a job's state. A job that is not a run can have several modules, whose positions then precede the keys.
pub(super) fn of_state(rows: &StateRows, blob: Blob) -> Result<Found, LayersError> {
    let (header, common): (Header, u64) = unframe(rows, blob, 0)?;
    let starts = header.sizes.iter().scan(common, |end, size| {
        *end = end.saturating_add(*size);
        Some(*end)
    });
    let starts = Vec::from_iter(starts);
    let modules_of = |rank: usize| -> Result<BTreeMap<usize, Module>, LayersError> {
        let start = header.ranks.get(rank).and_then(|version| starts.get(*version));
        let (objects, own): (Vec<Box<RawValue>>, u64) =
            unframe(rows, blob, *start.ok_or(Format("no such rank"))?)?;
        let modules = objects.iter().enumerate().filter_map(|(at, object)| {
            let (kind, entries) = entries_of(object)?;
            let is_module = if rows.is_of_run() { at == MODEL } else { kind == "OrderedDict" };
            is_module.then_some((at, Module { entries, blob, sections: [common, own] }))
        });
        Ok(modules.collect())
    };
    let modules = modules_of(0)?;
    // By position and key: the shard of each rank.
    let mut shards: HashMap<(usize, String), Vec<Option<Layer>>> = HashMap::new();
    let is_sharded = |(_, fields): &&(String, Vec<Value>)| kind_of(fields) == "dtensor";
    if modules.values().any(|module| module.entries.iter().any(|entry| is_sharded(&entry))) {
        for rank in 0..header.ranks.len() {
            for (at, module) in modules_of(rank)? {
                for (key, fields) in module.entries.iter().filter(is_sharded) {
                    let local = fields.get(1).and_then(Value::as_array);
                    let shard = local.and_then(|fields| module.layer(rows, key, fields));
                    shards.entry((at, key.clone())).or_default().push(shard);
                }
            }
        }
    }
    let mut found = Found::default();
    for (at, module) in &modules {
        for (key, fields) in &module.entries {
            let name = if modules.len() > 1 { format!("{at}.{key}") } else { key.clone() };
            let layer = match shards.remove(&(*at, key.clone())) {
                Some(shards) => joined(&name, fields, shards).filter(|layer| layer.bytes.size <= rows.size()),
                None => module.layer(rows, &name, fields),
            };
            found.add(name, fields, layer);
        }
    }
    Ok(found)
}

/// The layers of one module's state, whose sections are the same.
pub(super) fn of_module(rows: &StateRows, blob: Blob) -> Result<Found, LayersError> {
    let (object, start): (Box<RawValue>, u64) = unframe(rows, blob, 0)?;
    let entries = entries_of(&object).map(|(_, entries)| entries).unwrap_or_default();
    let module = Module { entries, blob, sections: [start; 2] };
    let mut found = Found::default();
    for (key, fields) in &module.entries {
        found.add(key.clone(), fields, module.layer(rows, key, fields));
    }
    Ok(found)
}

impl Found {
    fn add(&mut self, name: String, fields: &[Value], layer: Option<Layer>) {
        match layer {
            Some(layer) => self.layers.push(layer),
            None if ["tensor", "frozen", "dtensor", "sparse"].contains(&kind_of(fields)) => {
                self.skipped.push(name)
            }
            None => {}
        }
    }
}

impl Module {
    fn layer(&self, rows: &StateRows, name: &str, fields: &[Value]) -> Option<Layer> {
        let [_, dtype, shape, third, fourth, fifth] = fields else { return None };
        let dtype = dtype.as_str()?.strip_prefix("torch.")?;
        let (kind, values) = Kind::of(dtype)?;
        let shape = Vec::<u64>::deserialize(shape).ok()?;
        let size = product(&shape)?.checked_mul(values * kind.bytes()).filter(|size| *size <= rows.size())?;
        let place = match kind_of(fields) {
            "tensor" => {
                let section = self.sections.get(third.as_u64()? as usize)?;
                Place::Stored(self.blob, section.checked_add(fourth.as_u64()?)?)
            }
            "frozen" => Place::Stored(Blob::plain(fifth.as_u64()?, size), 0),
            _ => return None,
        };
        Some(Layer {
            name: name.to_owned(),
            dtype: dtype.to_owned(),
            shape,
            kind,
            bytes: Bytes { size, place },
        })
    }
}

/// The whole of a DTensor, whose layout is a text such as `Replicate(), Shard(dim=0) over the ranks [[0, 1], [2, 3]]`.
fn joined(name: &str, fields: &[Value], mut shards: Vec<Option<Layer>>) -> Option<Layer> {
    let (placements, mesh) = fields.get(2)?.as_str()?.split_once(" over the ranks ")?;
    let placements = Vec::from_iter(placements.split(", "));
    let layer = join(&serde_json::from_str(mesh).ok()?, &placements, &mut shards)?;
    let is_whole = Vec::<u64>::deserialize(fields.get(3)?).ok()? == layer.shape;
    is_whole.then(|| Layer { name: name.to_owned(), ..layer })
}

fn join(mesh: &Value, placements: &[&str], shards: &mut [Option<Layer>]) -> Option<Layer> {
    let Some((placement, inner)) = placements.split_first() else {
        return shards.get_mut(mesh.as_u64()? as usize)?.take();
    };
    if *placement == "Replicate()" {
        return join(mesh.get(0)?, inner, shards);
    }
    let dim: usize = placement.strip_prefix("Shard(dim=")?.strip_suffix(')')?.parse().ok()?;
    let parts = mesh.as_array()?.iter().map(|ranks| join(ranks, inner, shards));
    let (parts, empty): (Vec<_>, Vec<_>) =
        parts.collect::<Option<Vec<Layer>>>()?.into_iter().partition(|part| part.bytes.size > 0);
    let Some(first) = parts.first() else { return empty.into_iter().next() };
    let before = first.shape.get(..dim)?;
    let after = first.shape.get(dim + 1..)?;
    let mut shape = [before, &[0], after].concat();
    let mut size = 0_u64;
    for part in &parts {
        if part.dtype != first.dtype
            || part.shape.get(..dim)? != before
            || part.shape.get(dim + 1..)? != after
        {
            return None;
        }
        shape[dim] = shape[dim].checked_add(part.shape[dim])?;
        size = size.checked_add(part.bytes.size)?;
    }
    let stripes = product(before)?;
    let dtype = first.dtype.clone();
    let kind = first.kind;
    let place = Place::Joined(stripes, parts.into_iter().map(|part| part.bytes).collect());
    Some(Layer { name: String::new(), dtype, shape, kind, bytes: Bytes { size, place } })
}

fn product(sizes: &[u64]) -> Option<u64> {
    sizes.iter().try_fold(1_u64, |product, size| product.checked_mul(*size))
}

fn kind_of(fields: &[Value]) -> &str {
    fields.first().and_then(Value::as_str).unwrap_or_default()
}

/// The class and the entries of an encoded mapping.
#[expect(clippy::type_complexity, reason = "the entries of a module")]
fn entries_of(object: &RawValue) -> Option<(String, Vec<(String, Vec<Value>)>)> {
    let (kind, items, _): (String, Vec<(Value, &RawValue)>, IgnoredAny) =
        serde_json::from_str(object.get()).ok()?;
    let entries = items.into_iter().filter_map(|(key, value)| {
        let parts = Vec::from_iter(key.as_str()?.split('.').filter(|part| !WRAPPERS.contains(part)));
        Some((parts.join("."), serde_json::from_str(value.get()).ok()?))
    });
    Some((kind, entries.collect()))
}

/// The value of the frame at this offset, and the offset after it.
fn unframe<T: DeserializeOwned>(rows: &StateRows, blob: Blob, offset: u64) -> Result<(T, u64), LayersError> {
    let mut length = [0; 8];
    rows.fill(blob, offset, &mut length)?;
    let length = u64::from_le_bytes(length);
    if length > rows.size() {
        return Err(Format("a frame is longer than the state"));
    }
    let mut text = vec![0; length as usize];
    rows.fill(blob, offset + 8, &mut text)?;
    blank_non_finite(&mut text);
    Ok((parse(&text).ok_or(Format("a frame is not the expected JSON"))?, offset + 8 + length))
}

/// Python writes `NaN` and `Infinity`, which JSON lacks. They become zeros, because no tensor's entry has them.
fn blank_non_finite(text: &mut [u8]) {
    let mut is_in_string = false;
    let mut at = 0;
    while at < text.len() {
        match text[at] {
            b'"' => is_in_string = !is_in_string,
            b'\\' => at += 1,
            b'N' | b'I' if !is_in_string => {
                text[at..]
                    .iter_mut()
                    .take_while(|byte| byte.is_ascii_alphabetic())
                    .for_each(|byte| *byte = b' ');
                text[at] = b'0';
            }
            _ => {}
        }
        at += 1;
    }
}
