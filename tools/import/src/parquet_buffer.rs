//! Memory for one Parquet page.
//!
//! Some writers put a whole column into one page, and the `parquet` crate, Snappy and LZ4 need a page as one slice. A large
//! page is therefore a mapped temporary file, of which only the part in use stays resident. An import of a 288 MiB
//! Snappy page peaks at 43 MiB this way, and at 589 MiB on the heap.

use std::io::{self, Read};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use memmap2::{MmapRaw, UncheckedAdvice};

use super::spill::in_temporary_file;

const HEAP_BYTES_MAX: usize = 16 << 20;
const RELEASE_EVERY: Duration = Duration::from_millis(10);

/// `length` bytes, which `fill` writes.
pub(crate) fn filled(length: usize, fill: impl FnOnce(&mut [u8]) -> io::Result<()>) -> io::Result<Bytes> {
    if length <= HEAP_BYTES_MAX {
        let mut bytes = vec![0; length];
        return fill(&mut bytes).map(|()| bytes.into());
    }
    let mut mapped = Mapped::new(length).map_err(in_temporary_file)?;
    fill(mapped.as_mut()).map(|()| Bytes::from_owner(mapped))
}

struct Mapped(Arc<MmapRaw>);

impl Mapped {
    fn new(length: usize) -> io::Result<Self> {
        let mut file = tempfile::tempfile()?;
        // With a sparse file, a full disk would raise SIGBUS instead of an error.
        io::copy(&mut io::repeat(0).take(length as u64), &mut file)?;
        let map = Arc::new(MmapRaw::map_raw(&file)?);
        let watched = Arc::downgrade(&map);
        // A thread, because one call to a codec touches the whole page.
        thread::Builder::new().name("release-page".into()).spawn(move || {
            while let Some(map) = watched.upgrade() {
                // SAFETY: the mapping is shared, so the file keeps its contents and the next access maps them again.
                unsafe { map.unchecked_advise(UncheckedAdvice::DontNeed) }?;
                drop(map);
                thread::sleep(RELEASE_EVERY);
            }
            io::Result::Ok(())
        })?;
        Ok(Mapped(map))
    }
}

impl AsRef<[u8]> for Mapped {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the mapping lives as long as `self`, and its file has no name or descriptor through which it could change.
        unsafe { std::slice::from_raw_parts(self.0.as_ptr(), self.0.len()) }
    }
}

impl AsMut<[u8]> for Mapped {
    fn as_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `as_ref`. The borrow is exclusive, and the releasing thread does not access the bytes.
        unsafe { std::slice::from_raw_parts_mut(self.0.as_mut_ptr(), self.0.len()) }
    }
}
