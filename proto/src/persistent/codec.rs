//! Stands in for `prost` in derived code, so that a repeated field need not be a `Vec`.

pub(crate) use prost::{DecodeError, Message, alloc, bytes};

/// The collection of a repeated field.
pub(crate) trait Repeated {
    type Item: Message + Default;

    fn append(&mut self, item: Self::Item);
    fn field_bytes(&self, tag: u32) -> usize;
}

impl<T: Message + Default> Repeated for Vec<T> {
    type Item = T;

    fn append(&mut self, item: T) {
        self.push(item);
    }

    fn field_bytes(&self, tag: u32) -> usize {
        prost::encoding::message::encoded_len_repeated(tag, self)
    }
}

pub(crate) mod encoding {
    pub(crate) use prost::encoding::*;

    pub(crate) mod message {
        pub(crate) use prost::encoding::message::{encode, encoded_len, merge};
        use prost::encoding::{DecodeContext, WireType};

        use crate::persistent::codec::Repeated;

        pub(crate) fn merge_repeated<R: Repeated>(
            wire_type: WireType,
            items: &mut R,
            buffer: &mut impl bytes::Buf,
            context: DecodeContext,
        ) -> Result<(), prost::DecodeError> {
            let mut item = R::Item::default();
            merge(wire_type, &mut item, buffer, context)?;
            items.append(item);
            Ok(())
        }

        pub(crate) fn encoded_len_repeated(tag: u32, items: &impl Repeated) -> usize {
            items.field_bytes(tag)
        }
    }
}
