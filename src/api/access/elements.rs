//! Refuses a request with too many list elements before it is decoded.
//!
//! An empty message in a list takes two bytes on the wire, and hundreds in memory. So each request of each service is
//! scanned as it arrives, along the protocol's descriptors. Payloads and short messages are skipped unread, and whatever
//! is malformed is left to the decoder.

use std::collections::HashMap;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware;
use evershard_node::error::RequestError;
use evershard_proto::limits::REQUEST_ELEMENTS_MAX;
use evershard_proto::v1::{ErrorKind, FILE_DESCRIPTORS};
use futures_util::StreamExt;
use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};
use tonic::Status;
use tonic::service::Routes;

/// The decoder refuses deeper nesting.
const DEPTH_MAX: usize = 128;

/// The fields that hold messages, strings or bytes. Messages are numbered.
#[derive(Debug, Default)]
struct Schema {
    /// By method path.
    requests: HashMap<String, usize>,
    /// By message and field number: whether it is a list, and the message that it holds.
    fields: HashMap<(usize, u64), (bool, Option<usize>)>,
}

impl Schema {
    fn of_protocol() -> Result<Self, prost::DecodeError> {
        let (files, mut schema) = (FileDescriptorSet::decode(FILE_DESCRIPTORS)?.file, Schema::default());
        let mut numbers = HashMap::new();
        let mut number_of = |name: &str| {
            let next = numbers.len();
            *numbers.entry(name.to_owned()).or_insert(next)
        };
        let mut messages: Vec<(String, &DescriptorProto)> = Vec::new();
        for file in &files {
            messages.extend(
                file.message_type.iter().map(|it| (format!(".{}.{}", file.package(), it.name()), it)),
            );
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    schema.requests.insert(path, number_of(method.input_type()));
                }
            }
        }
        while let Some((name, message)) = messages.pop() {
            messages.extend(message.nested_type.iter().map(|it| (format!("{name}.{}", it.name()), it)));
            for field in message
                .field
                .iter()
                .filter(|it| [Type::Message, Type::String, Type::Bytes].contains(&it.r#type()))
            {
                let held = (field.r#type() == Type::Message).then(|| number_of(field.type_name()));
                schema.fields.insert(
                    (number_of(&name), field.number() as u64),
                    (field.label() == Label::Repeated, held),
                );
            }
        }
        Ok(schema)
    }
}

/// What the next number in the stream is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Next {
    /// gRPC's five bytes before a message.
    #[default]
    Prefix,
    Key,
    Varint,
    /// Of the field with this number.
    Length(u64),
}

/// Scans one stream of requests, in pieces of any size.
#[derive(Debug, Default)]
struct Scanner {
    schema: Arc<Schema>,
    request: usize,
    /// The offset in the stream of the next piece, and of the next byte to read.
    received: u64,
    at: u64,
    /// The messages that `at` is in, with their ends.
    open: Vec<(usize, u64)>,
    next: Next,
    /// The number that is being read, and its bytes so far.
    number: (u64, u32),
    elements: usize,
}

impl Scanner {
    /// Returns false if a message exceeds the limit.
    fn scan(&mut self, piece: &[u8]) -> bool {
        while let Some(&byte) = piece.get((self.at - self.received) as usize) {
            self.at += 1;
            let (number, bytes) = self.number;
            let (number, is_whole) = match self.next {
                Next::Prefix => (number << 8 | u64::from(byte), bytes == 4),
                _ => (number | u64::from(byte & 0x7f) << (7 * bytes), byte < 0x80 || bytes == 9),
            };
            self.number = if is_whole { (0, 0) } else { (number, bytes + 1) };
            if is_whole {
                self.take(number);
            }
            if self.elements > REQUEST_ELEMENTS_MAX {
                return false;
            }
            while let Some((_, end)) = self.open.pop_if(|(_, end)| *end <= self.at) {
                let next = if self.open.is_empty() { Next::Prefix } else { Next::Key };
                (self.at, self.next, self.number) = (end, next, (0, 0));
            }
        }
        self.received += piece.len() as u64;
        true
    }

    fn take(&mut self, number: u64) {
        let (message, end) = self.open.last().copied().unwrap_or_default();
        match std::mem::replace(&mut self.next, Next::Key) {
            Next::Prefix => {
                let length = number & u64::from(u32::MAX);
                self.open.push((self.request, self.at + length));
                self.at += if length <= 2 * REQUEST_ELEMENTS_MAX as u64 { length } else { 0 };
                self.elements = 0;
            }
            Next::Key => match number & 7 {
                0 => self.next = Next::Varint,
                1 => self.at += 8,
                2 => self.next = Next::Length(number >> 3),
                5 => self.at += 4,
                _ => {}
            },
            Next::Varint => {}
            Next::Length(field) => {
                let (is_list, held) = self.schema.fields.get(&(message, field)).copied().unwrap_or_default();
                self.elements += usize::from(is_list);
                // The decoder notices only afterwards that a message has overrun the one around it.
                let own_end = self.at.saturating_add(number);
                let own_end = own_end.min(self.open.first().map_or(end, |(_, end)| *end));
                for (_, outer) in self.open.iter_mut().filter(|_| own_end > end) {
                    *outer = own_end.max(*outer);
                }
                match held.filter(|_| self.open.len() < DEPTH_MAX) {
                    Some(held) => self.open.push((held, own_end)),
                    None => self.at = own_end,
                }
            }
        }
    }
}

pub(crate) fn with_element_limit(routes: Routes) -> Result<Routes, prost::DecodeError> {
    let schema = Arc::new(Schema::of_protocol()?);
    Ok(routes.into_axum_router().layer(middleware::map_request_with_state(schema, scanned)).into())
}

async fn scanned(State(schema): State<Arc<Schema>>, call: Request) -> Request {
    let Some(&request) = schema.requests.get(call.uri().path()) else { return call };
    let mut scanner = Scanner { schema, request, ..Scanner::default() };
    let scan = move |piece: Result<bytes::Bytes, axum::Error>| match piece {
        Ok(piece) if scanner.scan(&piece) => Ok(piece),
        Ok(_) => {
            let what = format!("the lists of a request have more than {REQUEST_ELEMENTS_MAX} elements");
            Err(Status::from(RequestError::new(ErrorKind::TooLarge, what)))
        }
        Err(error) => Err(Status::from_error(error.into_inner())),
    };
    call.map(|body| Body::from_stream(body.into_data_stream().map(scan)))
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use evershard_proto::stream::EXCHANGE_PATH;
    use evershard_proto::v1::{self, exchange_request};
    use proptest::prelude::*;

    use super::*;

    static SCHEMA: LazyLock<Arc<Schema>> = LazyLock::new(|| Arc::new(Schema::of_protocol().unwrap()));

    fn framed(message: &impl Message) -> Vec<u8> {
        [&[0][..], &(message.encoded_len() as u32).to_be_bytes(), &message.encode_to_vec()].concat()
    }

    fn passes(path: &str, bytes: &[u8], piece: usize) -> bool {
        let mut scanner =
            Scanner { schema: SCHEMA.clone(), request: SCHEMA.requests[path], ..Scanner::default() };
        bytes.chunks(piece).all(|piece| scanner.scan(piece))
    }

    fn exchange(request: exchange_request::Request) -> Vec<u8> {
        framed(&v1::ExchangeRequest { id: u64::MAX, request: Some(request), recovery_epoch: 0 })
    }

    #[test]
    fn each_message_may_have_exactly_the_limit() {
        let pull = |shards| {
            exchange(exchange_request::Request::PullMany(v1::PullManyRequest {
                shards: vec![Default::default(); shards],
            }))
        };
        let (full, over) = (pull(REQUEST_ELEMENTS_MAX), pull(REQUEST_ELEMENTS_MAX + 1));
        let push = exchange(exchange_request::Request::Push(v1::PushRequest {
            body: over.clone().into(),
            ..Default::default()
        }));
        let allowed = [&pull(3)[..], &full, &push, &full].concat();
        assert!(passes(EXCHANGE_PATH, &allowed, 7));
        assert!(!passes(EXCHANGE_PATH, &[push, over].concat(), 16_384));

        let restore = v1::RestoreCheckpointRequest {
            tables: vec![String::new(); REQUEST_ELEMENTS_MAX + 1],
            ..Default::default()
        };
        assert!(!passes("/evershard.v1.CheckpointService/RestoreCheckpoint", &framed(&restore), 1 << 20));
    }

    proptest! {
        #[test]
        fn fuzz_element_scanner(
            body in prop::collection::vec(prop_oneof![any::<u8>(), Just(0x5a), Just(0x0a), 0..8_u8], 0..200),
            piece in 1..50_usize,
        ) {
            prop_assert!(passes(EXCHANGE_PATH, &[&[0, 0, 0x10, 0, 0][..], &body].concat(), piece));
        }
    }
}
