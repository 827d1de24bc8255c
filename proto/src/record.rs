//! A row's whole record on the wire: in the reply to a pull, and in the parts of a span.
//!
//! ```text
//! steps u32 | flags u32 | floats f32...
//! ```
//!
//! All little-endian. The floats are as the table stores them: weights, optimizer state and notes. They keep their bits, whatever
//! those are. A counting record has only notes. A pull pads those with zeros to the table's width, and a span sends such records
//! in sections of their own.

/// The words before a record's floats.
pub const HEAD_WORDS: usize = 2;

/// Writes a record to the start of `place`, and leaves the rest as it is.
#[inline]
pub fn write((steps, flags): (u32, u32), floats: &[f32], place: &mut [u8]) {
    let (head, words) = place.as_chunks_mut::<4>().0.split_at_mut(HEAD_WORDS);
    head.copy_from_slice(&[steps.to_le_bytes(), flags.to_le_bytes()]);
    for (word, float) in words.iter_mut().zip(floats) {
        *word = float.to_le_bytes();
    }
}

/// A record's steps and flags.
///
/// # Panics
/// If it is shorter than its head.
#[inline]
#[must_use]
pub fn head(record: &[u8]) -> (u32, u32) {
    let words = record.as_chunks::<4>().0;
    (u32::from_le_bytes(words[0]), u32::from_le_bytes(words[1]))
}

/// Fills `floats` with the first ones of a record.
///
/// # Panics
/// As [`head`].
#[inline]
pub fn read_floats(record: &[u8], floats: &mut [f32]) {
    for (float, word) in floats.iter_mut().zip(&record.as_chunks::<4>().0[HEAD_WORDS..]) {
        *float = f32::from_le_bytes(*word);
    }
}
