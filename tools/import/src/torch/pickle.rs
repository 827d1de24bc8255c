//! Parses a pickle of protocol 2 to 5 into inert values. A call is recorded, and never made.

use std::collections::HashMap;
use std::io::{self, Read};

use crate::blob::{read_array, read_bytes};

const BYTES_MAX: u64 = 32 << 20;
const OPERATIONS_MAX: usize = 4 << 20;

/// An index into [`Pickle::values`]. Values can refer to each other in cycles.
pub(super) type Id = usize;

#[derive(Debug)]
pub(super) enum Value {
    Int(i128),
    Float {
        is_whole: bool,
    },
    Text(String),
    /// Their number.
    Bytes(u64),
    /// A class or function, as `module.name`.
    Global(String),
    /// A list, tuple or set.
    List(Vec<Id>),
    /// A dict, or the result of a call. `items` alternates keys and values.
    Object {
        call: Option<(Id, Id)>,
        items: Vec<Id>,
        state: Option<Id>,
    },
    /// A reference to data outside the pickle.
    Persistent(Id),
    Other,
}

pub(super) fn corrupt() -> io::Error {
    io::Error::other("its pickle is corrupt")
}

#[derive(Debug, Default)]
pub(super) struct Pickle {
    pub(super) values: Vec<Value>,
    pub(super) root: Id,
}

impl Pickle {
    /// Reads up to the end of one pickle.
    pub(super) fn read(input: &mut dyn Read) -> io::Result<Self> {
        let mut parser = Parser {
            input: input.take(BYTES_MAX),
            pickle: Pickle::default(),
            stack: Vec::new(),
            marks: Vec::new(),
            memo: HashMap::new(),
        };
        for _ in 0..OPERATIONS_MAX {
            match parser.step() {
                Ok(true) => {}
                Ok(false) => return Ok(Pickle { root: parser.pop()?, ..parser.pickle }),
                Err(_) if parser.input.limit() == 0 => break,
                Err(error) => return Err(error),
            }
        }
        Err(io::Error::other(
            "its pickle has more than 32 MiB or 4 million operations: store large values as tensors",
        ))
    }

    pub(super) fn list(&self, id: Id) -> &[Id] {
        if let Value::List(items) = &self.values[id] { items } else { &[] }
    }

    pub(super) fn text(&self, id: Id) -> Option<&str> {
        if let Value::Text(text) | Value::Global(text) = &self.values[id] { Some(text) } else { None }
    }

    pub(super) fn count(&self, id: Id) -> Option<u64> {
        if let Value::Int(value) = self.values[id] { value.try_into().ok() } else { None }
    }

    /// A shape or strides.
    pub(super) fn counts(&self, id: Id) -> Option<Vec<u64>> {
        Some(self.list(id)).filter(|items| items.len() <= 64)?.iter().map(|item| self.count(*item)).collect()
    }
}

struct Parser<'a> {
    input: io::Take<&'a mut dyn Read>,
    pickle: Pickle,
    stack: Vec<Id>,
    marks: Vec<usize>,
    memo: HashMap<u64, Id>,
}

impl Parser<'_> {
    fn pop(&mut self) -> io::Result<Id> {
        self.stack.pop().ok_or_else(corrupt)
    }

    fn top(&self) -> io::Result<Id> {
        self.stack.last().copied().ok_or_else(corrupt)
    }

    fn pop_many(&mut self, count: usize) -> io::Result<Vec<Id>> {
        let start = self.stack.len().checked_sub(count).ok_or_else(corrupt)?;
        Ok(self.stack.drain(start..).collect())
    }

    fn pop_to_mark(&mut self) -> io::Result<Vec<Id>> {
        let count = self.marks.pop().and_then(|mark| self.stack.len().checked_sub(mark));
        self.pop_many(count.ok_or_else(corrupt)?)
    }

    fn unsigned(&mut self, bytes: usize) -> io::Result<u64> {
        let mut word = [0; 8];
        self.input.read_exact(&mut word[..bytes]).map(|()| u64::from_le_bytes(word))
    }

    /// Bytes that follow their length.
    fn counted(&mut self, length_bytes: usize) -> io::Result<Vec<u8>> {
        let (count, mut bytes) = (self.unsigned(length_bytes)?, Vec::new());
        read_bytes(&mut self.input, count, &mut bytes).map(|()| bytes)
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        loop {
            match read_array(&mut self.input)? {
                [b'\n'] => return Ok(line),
                [byte] => line.push(byte.into()),
            }
        }
    }

    /// Returns false after the last operation.
    fn step(&mut self) -> io::Result<bool> {
        let [code] = read_array(&mut self.input)?;
        match code {
            b'.' => return Ok(false),
            // PROTO, FRAME
            0x80 | 0x95 => _ = self.unsigned(if code == 0x80 { 1 } else { 8 })?,
            // MARK, POP, POP_MARK
            b'(' => self.marks.push(self.stack.len()),
            b'0' => _ = self.pop()?,
            b'1' => _ = self.pop_to_mark()?,
            // MEMOIZE, BINPUT, LONG_BINPUT
            0x94 => _ = self.memo.insert(self.memo.len() as u64, self.top()?),
            b'q' | b'r' => {
                let key = self.unsigned(if code == b'q' { 1 } else { 4 })?;
                self.memo.insert(key, self.top()?);
            }
            // BINGET, LONG_BINGET
            b'h' | b'j' => {
                let key = self.unsigned(if code == b'h' { 1 } else { 4 })?;
                self.stack.push(*self.memo.get(&key).ok_or_else(corrupt)?);
            }
            // BUILD, APPEND, SETITEM, APPENDS, SETITEMS, ADDITEMS
            b'b' | b'a' | b's' | b'e' | b'u' | 0x90 => {
                let added = match code {
                    b'b' | b'a' => self.pop_many(1)?,
                    b's' => self.pop_many(2)?,
                    _ => self.pop_to_mark()?,
                };
                let target = self.top()?;
                match &mut self.pickle.values[target] {
                    Value::Object { state, .. } if code == b'b' => *state = Some(added[0]),
                    Value::List(items) | Value::Object { items, .. } => items.extend(added),
                    _ => return Err(corrupt()),
                }
            }
            _ => {
                let value = self.value(code)?;
                self.stack.push(self.pickle.values.len());
                self.pickle.values.push(value);
            }
        }
        Ok(true)
    }

    /// The operations that make a new value.
    fn value(&mut self, code: u8) -> io::Result<Value> {
        let text = |bytes| String::from_utf8(bytes).map_or(Value::Other, Value::Text);
        let object = |call| Value::Object { call, items: Vec::new(), state: None };
        Ok(match code {
            // None and booleans
            b'N' | 0x88 | 0x89 => Value::Other,
            b'G' => {
                Value::Float { is_whole: f64::from_be_bytes(read_array(&mut self.input)?).fract() == 0.0 }
            }
            b'C' => Value::Bytes(self.counted(1)?.len() as u64),
            b'B' => Value::Bytes(self.counted(4)?.len() as u64),
            0x8e | 0x96 => Value::Bytes(self.counted(8)?.len() as u64),
            b'K' => Value::Int(self.unsigned(1)?.into()),
            b'M' => Value::Int(self.unsigned(2)?.into()),
            b'J' => Value::Int(i32::from_le_bytes(read_array(&mut self.input)?).into()),
            // LONG1
            0x8a => {
                let bytes = self.counted(1)?;
                let sign = -i128::from(bytes.last().is_some_and(|byte| *byte >= 0x80));
                bytes
                    .iter()
                    .try_rfold(sign, |value, byte| Some(value.checked_mul(256)? + i128::from(*byte)))
                    .map_or(Value::Other, Value::Int)
            }
            b'U' | 0x8c => text(self.counted(1)?),
            b'T' | b'X' => text(self.counted(4)?),
            b')' | b']' | 0x8f => Value::List(Vec::new()),
            b't' | b'l' | 0x91 => Value::List(self.pop_to_mark()?),
            // TUPLE1 to TUPLE3
            0x85..=0x87 => Value::List(self.pop_many(usize::from(code - 0x84))?),
            b'}' => object(None),
            b'c' => Value::Global(format!("{}.{}", self.line()?, self.line()?)),
            // STACK_GLOBAL
            0x93 => {
                let parts = self.pop_many(2)?;
                let part = |at: usize| self.pickle.text(parts[at]).ok_or_else(corrupt);
                Value::Global(format!("{:.64}.{:.64}", part(0)?, part(1)?))
            }
            // REDUCE, NEWOBJ, NEWOBJ_EX
            b'R' | 0x81 | 0x92 => {
                let parts = self.pop_many(if code == 0x92 { 3 } else { 2 })?;
                object(Some((parts[0], parts[1])))
            }
            b'Q' => Value::Persistent(self.pop()?),
            _ => {
                return Err(io::Error::other(format!(
                    "its pickle has the unknown operation {code:#04x}: save it with the default pickle_protocol"
                )));
            }
        })
    }
}
