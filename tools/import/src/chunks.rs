//! Streams of elements, read in chunks of bounded size.

use super::ImportError;

/// Approximate elements per chunk.
pub(crate) const CHUNK: usize = 1 << 18;

pub(crate) type Chunks<T> = Box<dyn Iterator<Item = Result<Vec<T>, ImportError>> + Send>;

/// Calls `next` until it returns an empty chunk.
pub(crate) fn from_fn<T>(
    mut next: impl FnMut() -> Result<Vec<T>, ImportError> + Send + 'static,
) -> Chunks<T> {
    Box::new(std::iter::from_fn(move || next().map(|chunk| (!chunk.is_empty()).then_some(chunk)).transpose()))
}

/// Concatenates streams. Each is opened when the previous one ends.
pub(crate) fn concat<T: Send + 'static>(
    streams: impl Iterator<Item = Result<Chunks<T>, ImportError>> + Send + 'static,
) -> Chunks<T> {
    Box::new(streams.flat_map(|stream| stream.unwrap_or_else(|error| Box::new(std::iter::once(Err(error))))))
}

/// Reads exact counts from a stream.
pub(crate) struct Reader<T> {
    chunks: Chunks<T>,
    rest: std::vec::IntoIter<T>,
}

impl<T> Reader<T> {
    pub(crate) fn new(chunks: Chunks<T>) -> Self {
        Reader { chunks, rest: Vec::new().into_iter() }
    }

    /// Appends the next `count` elements.
    pub(crate) fn read(&mut self, count: usize, out: &mut Vec<T>) -> Result<(), ImportError> {
        let end = out.len() + count;
        loop {
            out.extend(self.rest.by_ref().take(end - out.len()));
            if out.len() == end {
                return Ok(());
            }
            let short =
                || ImportError::Input("a file has fewer values than it declares, or it changed".into());
            self.rest = self.chunks.next().ok_or_else(short)??.into_iter();
        }
    }
}
