//! How RocksDB is set up: many small instances in one process that share what costs memory and threads.
//!
//! A node has an instance per replica: 8 shards with 3 replicas on one machine are 24 of them. Nothing is ever written through
//! a memtable or a WAL, only whole sorted runs are ingested: so what matters is compaction and the bloom filters.
//!
//! Not here: files and steps (`database`, `store`).

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use rocksdb::statistics::StatsLevel;
use rocksdb::{BlockBasedOptions, DBCompressionType, Env, LogLevel, Options, WriteBufferManager};

use super::dead_rows::{Dead, DeadRows};
use super::error::StoreError;
use super::open_stores::OpenStores;
use super::pause::Pause;
use super::read_time::ReadTime;
use crate::disk::stop_process;

/// Keys are hashed, so the index of a file with one table is evenly spaced. Interpolating in it misses the CPU cache less
/// often than a binary search.
const INTERPOLATED: &str = "index_block_search_type=kAuto;uniform_cv_threshold=0.5";
/// Starts a block on a new page if that wastes less than an eighth of one. A disk serves reads of one page faster than
/// reads across two.
const ALIGNED: &str = "super_block_alignment_size=4096;super_block_alignment_space_overhead_ratio=8";
/// The runs of a smaller store are not padded, because the page cache holds it.
const ALIGNED_ABOVE_BYTES: u64 = 256 << 20;

/// Compaction would otherwise copy each row through the page cache twice, and evict what is useful there.
const DIRECT: &str = "use_direct_io_for_flush_and_compaction=true;use_direct_io_for_compaction_reads=true";

/// Size-tiered compaction. Every flush spans the whole key range, so leveled compaction would rewrite a level for every
/// few flushes. Here runs of similar size are merged once there are `runs_max` of them. The server, which knows how
/// much of a store is obsolete, bounds the space with `ReplicaStore::reclaim_space`; the limit here is a backstop.
fn tiered(runs_max: u8) -> String {
    format!(
        "level0_file_num_compaction_trigger={runs_max};compaction_style=kCompactionStyleUniversal;compaction_options_universal=\
         {{size_ratio=50;min_merge_width=4;max_read_amp={runs_max};max_size_amplification_percent=200}}"
    )
}

/// What an operator may set; one for all replicas of a node.
#[derive(Debug, Clone, PartialEq)]
pub struct RocksOptions {
    /// Threads that compact, for all replicas together.
    pub background_threads: u8,
    /// Files that all replicas together keep open. A scan or a compaction adds one for each sorted run.
    pub open_files: u32,
    /// A sorted run longer than this goes on in another file.
    pub run_file_bytes_max: u64,
    /// Files of this size come out of compaction.
    pub file_bytes: u64,
    /// Has no effect: compaction is size-tiered.
    pub first_level_bytes: u64,
    /// Bytes of a block: what a read from the disk reads at the least, and what one entry of an index stands for.
    pub block_bytes: usize,
    /// Bits of the bloom filters for each row.
    pub filter_bits_per_row: f64,
    /// Sorted runs from which compaction is considered.
    pub level_0_files: u8,
    /// The same once the stores are large.
    pub level_0_files_if_large: u8,
    /// Whether compaction compresses (LZ4). Trained floats do not compress.
    pub compression: bool,
    /// Bytes a second that compaction of all replicas together may write, handed out ten times a second: so that it writes evenly, not
    /// in bursts that the log's syncs wait behind. Far more than flushes bring, or runs would pile up.
    pub compaction_bytes_per_s: u64,
    /// Once the stores have had more bytes than this they are *large*, and reads and compaction bypass the page cache.
    pub direct_reads_above_bytes: u64,
}

impl Default for RocksOptions {
    fn default() -> Self {
        Self {
            background_threads: 2,
            open_files: 4096,
            run_file_bytes_max: 256 << 20,
            file_bytes: 64 << 20,
            first_level_bytes: 64 << 20,
            block_bytes: 4 << 10,
            // Every run is asked for a new id, and each false positive can be a disk read.
            filter_bits_per_row: 16.0,
            level_0_files: 12,
            level_0_files_if_large: 12,
            compression: false,
            compaction_bytes_per_s: 256 << 20,
            direct_reads_above_bytes: u64::MAX,
        }
    }
}

/// What all replicas of a node share: background threads, the bound on write buffers. Cheap to clone.
#[derive(Clone)]
pub struct RocksShared {
    options: RocksOptions,
    env: Env,
    write_buffers: WriteBufferManager,
    /// For small stores, large ones without direct I/O, and with it. They share the limit to what compaction writes.
    bases: Arc<[Options; 3]>,
    /// Files of sorted runs, packed and aligned.
    run: Arc<[Options; 2]>,
    pause: Pause,
    usage: Arc<Usage>,
    pub(super) stores: Arc<OpenStores>,
}

/// What a node's stores have done.
#[derive(Default)]
struct Usage {
    stored_bytes: AtomicU64,
    record_bytes: AtomicU64,
    is_large: AtomicBool,
    read_time: ReadTime,
}

impl std::fmt::Debug for RocksShared {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RocksShared").field("options", &self.options).finish_non_exhaustive()
    }
}

impl RocksShared {
    /// Once per node.
    ///
    /// # Errors
    /// [`StoreError::Rocks`] when RocksDB refuses the options.
    pub fn new(options: RocksOptions) -> Result<Self, StoreError> {
        let refused = |error| StoreError::rocks(Path::new("."), "make options", &error);
        let mut env = Env::new().map_err(refused)?;
        env.set_low_priority_background_threads(i32::from(options.background_threads.max(1)));
        // Memtable flushes hardly happen: nothing is written through memtables.
        env.set_high_priority_background_threads(1);
        let write_buffers = WriteBufferManager::new_write_buffer_manager(8 << 20, false);
        // Every run is taken in under a snapshot (`Database::ingest`), and letting go of one would have RocksDB write files of the
        // last level again only to forget their sequence numbers.
        let with_blocks = |layout: &str| {
            let mut base = Options::default();
            base.set_block_based_table_factory(&tables(&options));
            base.get_options_from_string(format!(
                "bottommost_file_compaction_delay=4294967295;block_based_table_factory={{{INTERPOLATED};{layout}}};{}",
                tiered(options.level_0_files)
            ))
            .map_err(refused)
        };
        let (packed, mut small) = (with_blocks("")?, with_blocks(ALIGNED)?);
        let rate = i64::try_from(options.compaction_bytes_per_s).unwrap_or(i64::MAX);
        small.set_ratelimiter(rate.max(1 << 20), 100_000, 10);
        let mut large =
            small.get_options_from_string(tiered(options.level_0_files_if_large)).map_err(refused)?;
        let direct = large.get_options_from_string(DIRECT).map_err(refused)?;
        let usage = Usage { is_large: (options.direct_reads_above_bytes == 0).into(), ..Usage::default() };
        let (bases, usage) = (Arc::new([small, large, direct]), Arc::new(usage));
        let stores = Arc::new(OpenStores::new(options.open_files));
        let mut shared = Self {
            options,
            env,
            write_buffers,
            bases,
            run: Arc::default(),
            pause: Pause::default(),
            usage,
            stores,
        };
        shared.run = Arc::new([packed, shared.bases[0].clone()].map(|base| {
            let mut run = shared.complete(base, false, &Dead::default());
            // A run is compacted soon, and floats hardly compress: no time for it where training competes for the processor.
            run.set_compression_type(DBCompressionType::None);
            run
        }));
        Ok(shared)
    }

    /// What a store does with whatever it answers: a failed sync goes no further than this.
    pub(super) fn watch<T>(&self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        if let Err(StoreError::Sync { path, source }) = &result {
            stop_process(path, source);
        }
        result
    }

    /// What it was made with.
    #[must_use]
    pub fn options(&self) -> &RocksOptions {
        &self.options
    }

    /// The switch for background work.
    #[must_use]
    pub fn pause(&self) -> &Pause {
        &self.pause
    }

    /// Aborts the compactions of all stores, which the exit of the process would wait for. No store accepts a run afterwards.
    pub fn cancel_compactions(&self) {
        self.stores.cancel_compactions();
    }

    /// The size of all open stores, as of their last flushes.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.usage.stored_bytes.load(Ordering::Relaxed)
    }

    /// The bytes of all meta records that the stores have written.
    #[must_use]
    pub fn record_bytes_written(&self) -> u64 {
        self.usage.record_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn note_record_written(&self, bytes: u64) {
        self.usage.record_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// See [`RocksOptions::direct_reads_above_bytes`].
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.usage.is_large.load(Ordering::Relaxed)
    }

    /// How long the disk has lately taken for a row of a large store, if enough were read.
    #[must_use]
    pub fn time_per_read(&self) -> Option<Duration> {
        self.usage.read_time.per_block()
    }

    pub(super) fn read_time(&self) -> &ReadTime {
        &self.usage.read_time
    }

    /// A store's size has changed.
    pub(super) fn resize(&self, before: u64, now: u64) {
        let change = now.wrapping_sub(before);
        let total = self.usage.stored_bytes.fetch_add(change, Ordering::Relaxed).wrapping_add(change);
        self.usage.is_large.fetch_or(
            total.cast_signed().max(0).cast_unsigned() > self.options.direct_reads_above_bytes,
            Ordering::Relaxed,
        );
    }

    /// For a run of a store of `store_bytes`.
    pub(super) fn run(&self, store_bytes: u64) -> &Options {
        &self.run[usize::from(store_bytes > ALIGNED_ABOVE_BYTES)]
    }

    /// Options of one replica's database.
    pub(super) fn database(&self, create: bool, dead: &Dead, (is_large, is_direct): (bool, bool)) -> Options {
        self.complete(self.bases[usize::from(is_large) + usize::from(is_direct)].clone(), create, dead)
    }

    fn complete(&self, mut options: Options, create: bool, dead: &Dead) -> Options {
        options.create_if_missing(create);
        options.set_compaction_filter_factory(DeadRows(dead.clone(), self.pause.clone()));
        // Counters only: they say what compaction writes.
        options.enable_statistics();
        options.set_statistics_level(StatsLevel::ExceptHistogramOrTimers);
        options.set_env(&self.env);
        options.set_paranoid_checks(true);

        // Memory: 24 instances and more. Memtables stay empty, so they are as small as they go.
        options.set_write_buffer_size(256 << 10);
        options.set_arena_block_size(16 << 10);
        options.set_max_write_buffer_number(2);
        options.set_write_buffer_manager(&self.write_buffers);
        options.set_max_file_opening_threads(2);
        // Opening reads no table properties: restart time must not depend on the size of the table.
        options.set_skip_stats_update_on_db_open(true);
        options.set_table_cache_num_shard_bits(2);

        options.set_target_file_size_base(self.options.file_bytes);
        options.set_periodic_compaction_seconds(0);
        options.set_ttl(0);
        options.set_max_background_jobs(2);
        options.set_max_subcompactions(1);
        // Write compaction output back in small steps: not in one burst that the log's fdatasync waits behind.
        options.set_bytes_per_sync(1 << 20);
        options.set_compaction_readahead_size(1 << 20);
        let compressed =
            if self.options.compression { DBCompressionType::Lz4 } else { DBCompressionType::None };
        options.set_compression_type(compressed);

        // Small change on disk and in the log folder.
        options.set_manifest_preallocation_size(64 << 10);
        options.set_max_manifest_file_size(4 << 20);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(1 << 20);
        options.set_log_level(LogLevel::Warn);
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options
    }
}

fn tables(options: &RocksOptions) -> BlockBasedOptions {
    let mut tables = BlockBasedOptions::default();
    // A row that is read stays in memory, so its block is rarely needed again.
    tables.disable_cache();
    // Keys are hashed, so a cold read uses one row of its block.
    tables.set_block_size(options.block_bytes);
    // Delta-encodes the index, so that a search touches fewer cache lines.
    tables.set_index_block_restart_interval(8);
    // The first with a checksum over the end of a file too, which says where its index is. `locate` parses this one.
    tables.set_format_version(6);
    // A pull of an id never seen asks every level: the filter answers for it.
    tables.set_bloom_filter(options.filter_bits_per_row, false);
    tables.set_optimize_filters_for_memory(true);
    tables
}
