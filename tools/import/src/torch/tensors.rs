//! Finds the tensors in a parsed pickle, and everything beside them that could be their ids.

use std::collections::HashSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::pickle::{Id, Pickle, Value, corrupt};
use super::{Storages, element, storage};
use crate::array::{Array, Dtype, span};
use crate::blob::Blob;
use crate::cell::{Cell, Convert};
use crate::chunks::{self, Chunks};
use crate::error::malformed;
use crate::field::{Decode, Field, InputFile, Kind};
use crate::unread::Holds;
use crate::{ImportError, ImportOptions};

const DEPTH_MAX: usize = 64;
const FIELDS_MAX: usize = 1 << 16;
pub(super) const NAME_BYTES_MAX: usize = 512;
const STACK: &str = "it seems to hold one tensor for each row: combine them with torch.stack, and save the ids beside the result";

pub(super) fn find(
    blob: &Blob,
    pickle: Pickle,
    storages: &Storages,
    options: &ImportOptions,
) -> io::Result<InputFile> {
    let (budget, pickle) = (64 * pickle.values.len(), Arc::new(pickle));
    let mut walk =
        Walk { blob, pickle: &pickle, storages, fields: Vec::new(), ancestors: Vec::new(), budget };
    walk.visit(pickle.root, "")?;
    let fields = walk.fields;
    let is_row = |field: &Field| {
        field.kind == Kind::Float
            && field.shape.len() == 1
            && field.shape == fields[0].shape
            && field.name != options.table
    };
    if fields.len() > 2 && options.array.is_none() && fields.iter().all(is_row) {
        return Err(io::Error::other(STACK));
    }
    let notes = fields.is_empty().then(|| "the PyTorch file has no tensors".into()).into_iter().collect();
    let mut unread = super::unread::find(&pickle);
    unread.iter_mut().filter(|entry| entry.name.is_empty()).for_each(|entry| entry.name = blob.stem());
    // A list that is a field competes as one if it has a key for each row.
    let lists: HashSet<_> = fields
        .iter()
        .filter(|field| field.is_scalar())
        .map(|field| (field.name.clone(), field.rows()))
        .collect();
    for entry in unread.iter_mut().filter(|entry| entry.holds == Holds::Ids) {
        if lists.contains(&(entry.name.clone(), *entry.rows.start())) {
            entry.rows = entry.rows.start().saturating_add(1)..=*entry.rows.end();
        }
    }
    Ok(InputFile { path: blob.path.clone(), fields, notes, unread, ..InputFile::default() })
}

pub(super) fn key_text(pickle: &Pickle, key: Id) -> String {
    match &pickle.values[key] {
        Value::Int(key) => key.to_string(),
        _ => format!("{:.NAME_BYTES_MAX$}", pickle.text(key).unwrap_or("?")),
    }
}

pub(super) fn child_name(parent: &str, key: &str) -> String {
    match key {
        // A whole module gets the names of its state_dict.
        "_modules" | "_parameters" | "_buffers" => parent.to_owned(),
        _ if parent.is_empty() => format!("{key:.NAME_BYTES_MAX$}"),
        _ => format!("{parent}.{key:.NAME_BYTES_MAX$}"),
    }
}

struct Walk<'a> {
    blob: &'a Blob,
    pickle: &'a Arc<Pickle>,
    storages: &'a Storages,
    fields: Vec<Field>,
    ancestors: Vec<Id>,
    /// Bounds the work, because a shared value is visited under each of its names.
    budget: usize,
}

impl Walk<'_> {
    fn visit(&mut self, id: Id, name: &str) -> io::Result<()> {
        let pickle = self.pickle;
        let (Value::List(items) | Value::Object { items, .. }) = &pickle.values[id] else { return Ok(()) };
        if self.ancestors.contains(&id) {
            return Ok(());
        }
        if self.fields.len() > FIELDS_MAX {
            return Err(io::Error::other(STACK));
        }
        let budget = self
            .budget
            .checked_sub(items.len() + 1)
            .filter(|_| self.ancestors.len() < DEPTH_MAX && name.len() < NAME_BYTES_MAX);
        self.budget =
            budget.ok_or_else(|| io::Error::other("its objects are nested too deeply: save a state_dict"))?;
        self.ancestors.push(id);
        let child = |key: &str| child_name(name, key);
        let is_key = |item: &Id| matches!(pickle.values[*item], Value::Int(_) | Value::Text(_));
        if let Value::Object { call, state, .. } = pickle.values[id] {
            if !self.call(call, state, name)? {
                let entries = items.as_chunks::<2>().0;
                let has_rows = |side: usize| {
                    entries.iter().all(|entry| {
                        pickle.count(entry[side]).is_some_and(|row| row < entries.len() as u64 + 8)
                    })
                };
                if entries.len() > 1 && items.iter().all(is_key) && (has_rows(0) || has_rows(1)) {
                    self.add(name, Kind::Text, vec![entries.len() as u64], Err("it is a dict: save the keys as a list in the order of the rows, or pass --row-numbers"));
                }
                for [key, value] in entries {
                    self.visit(*value, &child(&key_text(pickle, *key)))?;
                }
                state.map_or(Ok(()), |state| self.visit(state, name))?;
            }
        } else {
            let known = self.fields.len();
            if !items.iter().all(is_key) {
                items
                    .iter()
                    .enumerate()
                    .try_for_each(|(at, item)| self.visit(*item, &child(&at.to_string())))?;
            }
            if self.fields.len() == known
                && items.iter().any(|item| {
                    !matches!(pickle.values[*item], Value::Other | Value::Float { .. } | Value::Bytes(_))
                })
            {
                let kind = if pickle.text(items[0]).is_some() { Kind::Text } else { Kind::Int };
                self.add(name, kind, vec![items.len() as u64], Ok((pickle.clone(), id)));
            }
        }
        self.ancestors.pop();
        Ok(())
    }

    /// Returns whether the call makes a tensor or an array.
    fn call(&mut self, call: Option<(Id, Id)>, state: Option<Id>, name: &str) -> io::Result<bool> {
        let pickle = self.pickle;
        let Some((function, arguments)) = call else { return Ok(false) };
        let (function, arguments) = (pickle.text(function).unwrap_or_default(), pickle.list(arguments));
        match (function.strip_prefix("torch.").and_then(|rest| rest.split_once("._rebuild_")), arguments) {
            (Some((_, "parameter" | "parameter_with_state")), [tensor, ..]) => self.visit(*tensor, name)?,
            (Some((_, "from_type_v2")), [inner, _, arguments, ..])
                if pickle.text(*inner) == Some("torch._utils._rebuild_tensor_v2") =>
            {
                return self.call(Some((*inner, *arguments)), None, name);
            }
            // A further argument holds flags, such as a pending negation.
            (Some((_, "tensor" | "tensor_v2")), _) if arguments.len() <= 6 => {
                self.tensor(arguments, name).ok_or_else(corrupt)?
            }
            (Some((_, "tensor_v3")), _) if arguments.len() == 7 => {
                self.tensor(arguments, name).ok_or_else(corrupt)?
            }
            (Some(_), _) => self.add(
                name,
                Kind::Float,
                vec![1, 1],
                Err("it is a sparse, quantized or other special tensor: save a plain one"),
            ),
            _ if function.starts_with("numpy.")
                && (function.ends_with("._reconstruct") || function.ends_with("._frombuffer")) =>
            {
                let shape = state.and_then(|state| pickle.list(state).get(1)).or(arguments.get(2));
                let shape = shape.and_then(|shape| pickle.counts(*shape)).ok_or_else(corrupt)?;
                let kind = if matches!(shape[..], [_] | [_, 1]) { Kind::Int } else { Kind::Float };
                self.add(
                    name,
                    kind,
                    shape,
                    Err("it is a pickled NumPy array: save it as a tensor or a list"),
                );
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn tensor(&mut self, arguments: &[Id], name: &str) -> Option<()> {
        let (pickle, &[data, offset, shape, strides, ..]) = (self.pickle, arguments) else { return None };
        let ((class, key), shape, strides) =
            (storage(pickle, data)?, pickle.counts(shape)?, pickle.counts(strides)?);
        let said = arguments.get(6).map_or(Some(class), |dtype| pickle.text(*dtype))?;
        let dtype = element(said).map_or(Dtype::Other, |(dtype, _)| dtype);
        let extend = |step: u64, (size, stride): (&u64, &u64)| {
            step.checked_mul(*size).filter(|_| *size < 2 || *stride == step)
        };
        let is_row_major = shape.iter().zip(&strides).try_rfold(1, extend).is_some();
        let is_slice = !is_row_major && shape.iter().zip(&strides).try_fold(1, extend).is_none();
        if shape.len() != strides.len() || (is_slice && span(&shape, &strides).is_none()) {
            self.add(
                name,
                dtype.kind(),
                shape,
                Err("it is a permuted or expanded view: save tensor.contiguous()"),
            );
            return Some(());
        }
        let (blob, bytes) = self.storages.get(key)?.clone();
        let head = pickle.count(offset)?.checked_mul(dtype.bytes() as u64)?;
        let array = Array {
            name: self.name(name),
            dtype,
            said: format!("{said:.64}"),
            shape,
            is_row_major: is_row_major || is_slice,
            strides: if is_slice { strides } else { Vec::new() },
            blob,
            head,
        };
        (head.checked_add(array.element_bytes()?)? <= bytes).then(|| self.fields.push(array.into_field()))
    }

    /// A value that is saved alone has the name of its file.
    fn name(&self, name: &str) -> String {
        if name.is_empty() { self.blob.stem() } else { name.into() }
    }

    fn add(
        &mut self,
        name: &str,
        kind: Kind,
        shape: Vec<u64>,
        list: Result<(Arc<Pickle>, Id), &'static str>,
    ) {
        let source = Arc::new(Pickled { path: self.blob.path.clone(), name: self.name(name), list });
        self.fields.push(Field { name: self.name(name), kind, shape, is_key: false, source });
    }
}

/// A Python list, or the reason why a value cannot be read.
#[derive(Debug, Clone)]
struct Pickled {
    path: PathBuf,
    name: String,
    list: Result<(Arc<Pickle>, Id), &'static str>,
}

impl Decode for Pickled {
    fn decode<T: Clone + Default + Send + 'static>(
        &self,
        convert: Convert<T>,
        chunk: usize,
    ) -> Result<Chunks<T>, ImportError> {
        let Pickled { path, name, list } = self.clone();
        let wrong = move |reason: &str| malformed(&path, format!("{name}: {reason}"));
        let (pickle, list) = list.map_err(&wrong)?;
        let mut values =
            (0..pickle.list(list).len()).map(move |at| match &pickle.values[pickle.list(list)[at]] {
                Value::Int(value) => convert(Cell::Int(*value)),
                Value::Text(text) => convert(Cell::Text(text.as_bytes())),
                _ => Err("the list holds more than plain integers and strings: save it as a tensor".into()),
            });
        Ok(chunks::from_fn(move || {
            values.by_ref().take(chunk).collect::<Result<_, _>>().map_err(|reason| wrong(&reason))
        }))
    }
}
