//! The type of each Arrow column, and where its buffers are in a record batch.

use std::io;

use polars_arrow_format::ipc::{Endianness, FieldRef, IntRef, Precision, SchemaRef, TypeRef, UnionMode};

use super::{corrupt, required, unsigned, valid};
use crate::array::Dtype;
use crate::field::Kind;
use crate::unread::Holds;

const DEPTH_MAX: usize = 32;

/// How a column stores its rows. Offsets have 4 or 8 bytes.
#[derive(Debug, Clone, Copy)]
pub(super) enum Storage {
    Scalar(Dtype),
    FixedList(Dtype, u64),
    List {
        dtype: Dtype,
        offset_bytes: usize,
    },
    Strings {
        offset_bytes: usize,
    },
    StringViews,
    /// It still has a kind, so that import does not overlook it as the ids or the vectors.
    Unread {
        kind: Kind,
        is_nested: bool,
        /// What may be nested in it.
        holds: Option<Holds>,
    },
}

/// Counts of what precedes a column in a batch.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Position {
    pub(super) nodes: usize,
    /// Without the data buffers of view arrays, whose number each batch states.
    pub(super) buffers: usize,
    pub(super) views: usize,
}

#[derive(Debug, Clone)]
pub(super) struct Layout {
    pub(super) name: String,
    pub(super) storage: Storage,
    pub(super) position: Position,
    /// The id of its dictionary and the type of its indices. `storage` then describes the dictionary.
    pub(super) dictionary: Option<(i64, Dtype)>,
}

pub(super) struct Schema {
    pub(super) columns: Vec<Layout>,
    pub(super) pandas: Option<String>,
}

impl Schema {
    /// `budget` is the size of the metadata. It bounds the work if corrupt fields refer to each other.
    pub(super) fn new(schema: SchemaRef<'_>, mut budget: usize) -> io::Result<Self> {
        if valid(schema.endianness())? != Endianness::Little {
            return Err(io::Error::other("it is big-endian: write it as Parquet"));
        }
        let (mut columns, mut next, mut pandas) = (Vec::new(), Position::default(), None);
        for field in required(schema.fields())? {
            let (field, position) = (valid(field)?, next);
            let name = valid(field.name())?.unwrap_or_default().to_owned();
            budget = budget.checked_sub(name.len() + 16).ok_or_else(corrupt)?;
            let storage = visit(field, &mut next, &mut budget, 0)?;
            let mut layout = Layout { name, storage, position, dictionary: None };
            if let Some(encoding) = valid(field.dictionary())?
                && let storage @ (Storage::Scalar(_) | Storage::Strings { .. } | Storage::StringViews) =
                    visit_type(field, &mut Position::default(), &mut budget, 0)?
            {
                let indices = valid(encoding.index_type())?.map_or(Ok(Dtype::Signed(4)), integer)?;
                layout = Layout { storage, dictionary: Some((valid(encoding.id())?, indices)), ..layout };
            }
            columns.push(layout);
        }
        for entry in valid(schema.custom_metadata())?.into_iter().flatten() {
            let entry = valid(entry)?;
            if matches!(entry.key(), Ok(Some("pandas"))) {
                pandas = valid(entry.value())?.map(Into::into);
            }
        }
        Ok(Schema { columns, pandas })
    }
}

/// Advances `next` past a field and its children.
fn visit(field: FieldRef<'_>, next: &mut Position, budget: &mut usize, depth: usize) -> io::Result<Storage> {
    *budget = budget.checked_sub(1).filter(|_| depth < DEPTH_MAX).ok_or_else(corrupt)?;
    next.nodes += 1;
    if valid(field.dictionary())?.is_some() {
        next.buffers += 2;
        return Ok(Storage::Unread { kind: Kind::Text, is_nested: false, holds: None });
    }
    visit_type(field, next, budget, depth)
}

fn integer(int: IntRef<'_>) -> io::Result<Dtype> {
    match (valid(int.bit_width())?, valid(int.is_signed())?) {
        (bits @ (8 | 16 | 32 | 64 | 128), true) => Ok(Dtype::Signed(bits as usize / 8)),
        (bits @ (8 | 16 | 32 | 64 | 128), false) => Ok(Dtype::Unsigned(bits as usize / 8)),
        _ => Err(corrupt()),
    }
}

fn is_uuid(field: FieldRef<'_>) -> io::Result<bool> {
    let mut entries = valid(field.custom_metadata())?.into_iter().flatten().flatten();
    Ok(entries.any(|entry| {
        matches!((entry.key(), entry.value()), (Ok(Some("ARROW:extension:name")), Ok(Some("arrow.uuid"))))
    }))
}

fn visit_type(
    field: FieldRef<'_>,
    next: &mut Position,
    budget: &mut usize,
    depth: usize,
) -> io::Result<Storage> {
    let unread = |kind| Storage::Unread { kind, is_nested: false, holds: None };
    let (mut element, mut has_vectors) = (None, false);
    for child in valid(field.children())?.into_iter().flatten() {
        match visit(valid(child)?, next, budget, depth + 1)? {
            Storage::Scalar(dtype) => element = Some(dtype),
            Storage::FixedList(dtype, _) | Storage::List { dtype, .. } => {
                has_vectors |= dtype.kind() == Kind::Float
            }
            Storage::Unread { holds, .. } => has_vectors |= holds.is_some_and(|holds| holds != Holds::Ids),
            _ => {}
        }
    }
    let nested =
        Storage::Unread { kind: Kind::Other, is_nested: true, holds: has_vectors.then_some(Holds::Vectors) };
    let record = Storage::Unread {
        kind: Kind::Other,
        is_nested: true,
        holds: Some(if has_vectors { Holds::Either } else { Holds::Ids }),
    };
    let list = |offset_bytes| element.map_or(nested, |dtype| Storage::List { dtype, offset_bytes });
    let (buffers, storage) = match required(field.type_())? {
        TypeRef::Int(int) => (2, Storage::Scalar(integer(int)?)),
        TypeRef::FloatingPoint(float) => match valid(float.precision())? {
            Precision::Half => (2, Storage::Scalar(Dtype::F16)),
            Precision::Single => (2, Storage::Scalar(Dtype::F32)),
            Precision::Double => (2, Storage::Scalar(Dtype::F64)),
        },
        TypeRef::Utf8(_) | TypeRef::Binary(_) => (3, Storage::Strings { offset_bytes: 4 }),
        TypeRef::LargeUtf8(_) | TypeRef::LargeBinary(_) => (3, Storage::Strings { offset_bytes: 8 }),
        TypeRef::Utf8View(_) | TypeRef::BinaryView(_) => {
            next.views += 1;
            (2, Storage::StringViews)
        }
        TypeRef::List(_) => (2, list(4)),
        TypeRef::LargeList(_) => (2, list(8)),
        TypeRef::FixedSizeList(list) => {
            let size = unsigned(valid(list.list_size())?)?;
            (1, element.map_or(nested, |dtype| Storage::FixedList(dtype, size)))
        }
        TypeRef::Decimal(decimal) => {
            (2, unread(if valid(decimal.scale())? == 0 { Kind::Int } else { Kind::Float }))
        }
        TypeRef::FixedSizeBinary(binary) if valid(binary.byte_width())? == 16 && is_uuid(field)? => {
            (2, Storage::Scalar(Dtype::Uuid))
        }
        TypeRef::FixedSizeBinary(_) => (2, unread(Kind::Text)),
        TypeRef::RunEndEncoded(_) => (0, unread(Kind::Text)),
        TypeRef::Null(_) => (0, unread(Kind::Other)),
        TypeRef::Struct(_) => (1, record),
        TypeRef::Map(_) => (2, nested),
        TypeRef::ListView(_) | TypeRef::LargeListView(_) => (3, record),
        TypeRef::Union(union) => (1 + usize::from(valid(union.mode())? == UnionMode::Dense), record),
        TypeRef::Bool(_)
        | TypeRef::Date(_)
        | TypeRef::Time(_)
        | TypeRef::Timestamp(_)
        | TypeRef::Interval(_)
        | TypeRef::Duration(_) => (2, unread(Kind::Other)),
    };
    next.buffers += buffers;
    Ok(storage)
}
