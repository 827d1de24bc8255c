//! Reads rows from RocksDB's table files without RocksDB, which would read their blocks one by one.
//!
//! ```text
//! key -> for each sorted run, newest first: the file that covers it -> its filter -> its index -> one batch of block reads
//! ```
//!
//! A file's filter and index are loaded at its first use. A key that meets anything else than plain, intact blocks, such as a
//! range deletion, is left to RocksDB. So this module never reports an error.

mod aio;
mod directory;
mod filter;
mod format;
mod reads;

use std::collections::HashMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use directory::Directory;
pub(super) use directory::open_direct;
use filter::Hash;
use format::{Entry, Key, key_of};
use rocksdb::LiveFile;

use super::open_stores::Descriptors;
use super::read_time::ReadTime;

struct TableFile {
    path: PathBuf,
    bytes: u64,
    /// Its first and last key.
    ends: [Key; 2],
    directory: OnceLock<Option<Directory>>,
}

/// The files of one version of a store. It keeps those open that it has used, and so holds their disk space.
pub(super) struct View {
    /// RocksDB's number of that version.
    pub(super) version: u64,
    pub(super) is_direct: bool,
    descriptors: Descriptors,
    /// Newest first, each in the order of the keys.
    runs: Vec<Vec<Arc<TableFile>>>,
}

/// What the files have for a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Located {
    /// Its place in the buffer of values.
    Value(Range<usize>),
    Absent,
    /// RocksDB must be asked.
    Unknown,
}

#[derive(Clone, Copy)]
struct Search {
    at: usize,
    key: Key,
    hash: Hash,
    /// Newer runs lack the key.
    run: usize,
}

impl View {
    /// `files` are in RocksDB's order: by level, and in level 0 from the newest on. It takes over the directories of `earlier`.
    pub(super) fn new(
        folder: &Path,
        files: Vec<LiveFile>,
        (version, is_direct): (u64, bool),
        descriptors: Descriptors,
        earlier: Option<&View>,
    ) -> Self {
        let loaded =
            earlier.filter(|earlier| earlier.is_direct == is_direct).into_iter().flat_map(View::files);
        // A file that could not be loaded gets another try.
        let loaded: HashMap<&Path, &Arc<TableFile>> = loaded
            .filter(|file| !matches!(file.directory.get(), Some(None)))
            .map(|file| (&*file.path, file))
            .collect();
        let file_of = |file: &LiveFile| {
            let path = folder.join(file.name.trim_start_matches('/'));
            loaded.get(&*path).copied().cloned().unwrap_or_else(|| {
                let ends = [
                    file.start_key.as_deref().map_or(0, key_of),
                    file.end_key.as_deref().map_or(Key::MAX, key_of),
                ];
                Arc::new(TableFile { path, bytes: file.size as u64, ends, directory: OnceLock::new() })
            })
        };
        let runs = files.chunk_by(|file, next| file.level == next.level && file.level > 0);
        View {
            version,
            is_direct,
            descriptors,
            runs: runs.map(|run| run.iter().map(file_of).collect()).collect(),
        }
    }

    fn files(&self) -> impl Iterator<Item = &Arc<TableFile>> {
        self.runs.iter().flatten()
    }

    /// Of the directories that are loaded.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.files()
            .filter_map(|file| file.directory.get()?.as_ref())
            .map(|one| one.memory_bytes() as u64)
            .sum()
    }

    /// Looks up keys, and appends their values to `values`.
    pub(super) fn get(&self, keys: &[[u8; 12]], values: &mut Vec<u8>, time: &ReadTime) -> Vec<Located> {
        let mut located = vec![Located::Absent; keys.len()];
        let search = |(at, key): (usize, Key)| Search { at, key, hash: Hash::of(key), run: 0 };
        let mut left: Vec<Search> = keys.iter().map(|key| key_of(key)).enumerate().map(search).collect();
        while !left.is_empty() {
            let (searches, blocks) = self.blocks_of(std::mem::take(&mut left), &mut located);
            let _reading = self.is_direct.then(|| time.begin(blocks.len()));
            reads::read(&blocks, |number, content| {
                let search = searches[number];
                match content.and_then(|content| format::find(content, search.key)) {
                    Some(Entry::Value(value)) => {
                        // The rows of a table are about equally long.
                        values.reserve_exact(if values.is_empty() { blocks.len() * value.len() } else { 0 });
                        located[search.at] = Located::Value(values.len()..values.len() + value.len());
                        values.extend_from_slice(value);
                    }
                    Some(Entry::Deleted) => {}
                    // The filter was wrong.
                    Some(Entry::Absent) => left.push(Search { run: search.run + 1, ..search }),
                    None => located[search.at] = Located::Unknown,
                }
            });
        }
        located
    }

    /// For each search that goes on, the block of the newest run whose filter has the key.
    fn blocks_of(
        &self,
        mut left: Vec<Search>,
        located: &mut [Located],
    ) -> (Vec<Search>, Vec<(&Directory, format::Span)>) {
        let (mut searches, mut blocks, mut directories) = (Vec::new(), Vec::new(), Vec::new());
        for (run, files) in self.runs.iter().enumerate() {
            directories.extend(left.iter().map(|search| {
                let file = files.get(files.partition_point(|file| file.ends[1] < search.key));
                let file = file.filter(|file| search.run <= run && file.ends[0] <= search.key)?;
                let load =
                    || Directory::load(&file.path, file.bytes, file.ends, self.is_direct, &self.descriptors);
                Some(file.directory.get_or_init(load).as_ref().inspect(|one| one.filter.touch(search.hash)))
            }));
            let mut directories = directories.drain(..);
            left.retain(|search| {
                let Some(directory) = directories.next().flatten() else { return true };
                if directory.is_some_and(|one| !one.filter.may_have(search.hash)) {
                    return true;
                }
                match directory.and_then(|one| Some((one, one.block_of(search.key)?))) {
                    Some(block) => {
                        searches.push(Search { run, ..*search });
                        blocks.push(block);
                    }
                    None => located[search.at] = Located::Unknown,
                }
                false
            });
        }
        (searches, blocks)
    }
}
