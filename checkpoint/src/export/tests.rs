//! What is exported, read back by other code: every float to the bit.

use std::collections::BTreeMap;
use std::io::Read;

use ::safetensors::{Dtype as FileDtype, SafeTensors};
use evershard_proto::key::key_of;
use evershard_proto::v1::{
    Adam, Constant, Glorot, Initializer, Optimizer, RowwiseAdagrad, TableDefinition, TensorDefinition,
    initializer, optimizer,
};
use prost::Message;
use tempfile::TempDir;

use super::*;
use crate::manifest::{RunEntry, TableEntry};
use crate::run::{RowHead, RunShape, RunWriter};
use crate::testing::{content_of, directory};

const ITEMS: u32 = 4;
const NET: u32 = 9;
/// Two blocks, and the last has padding.
const SHAPE: [u64; 2] = [3, 7000];
const BLOCK: usize = 16384;

/// A tensor as it was read back: sizes, and elements as bytes.
type Found = BTreeMap<String, (Vec<u64>, Vec<u8>)>;

pub(crate) struct Place {
    _home: TempDir,
    target: Target,
    content: Content,
    /// Ids, steps, weights and state.
    pub(crate) rows: Vec<(u64, u32, Vec<f32>)>,
    blocks: Vec<(u64, u32, Vec<f32>)>,
}

async fn put(target: &Target, table: u32, shape: RunShape, rows: &[(u64, u32, Vec<f32>)]) -> Vec<RunEntry> {
    let mut sorted: Vec<_> =
        rows.iter().map(|(id, steps, floats)| (key_of(table, *id), steps, floats)).collect();
    sorted.sort_by_key(|(key, ..)| *key);
    let mut entries = Vec::new();
    for some in sorted.chunks(1000) {
        let mut run = RunWriter::new(table, shape).expect("a shape");
        for (key, steps, floats) in some {
            let head = RowHead { version: 3, steps: **steps, flags: 0 };
            run.push(*key, head, floats).expect("it goes in");
        }
        entries.push(target.put_run(&run.finish().expect("rows")).await.expect("put"));
    }
    entries
}

fn entry(number: u32, definition: TableDefinition, rows: usize) -> TableEntry {
    let (name, definition) = (definition.name.clone(), definition.encode_to_vec());
    TableEntry { name, number, definition, definition_version: 1, rows: rows as u64, digest: "0".repeat(32) }
}

fn initializer(kind: initializer::Kind) -> Option<Initializer> {
    Some(Initializer { kind: Some(kind), seed: 0 })
}

/// A sparse table, and a dense tensor of which one block was changed.
pub(crate) async fn place(count: u64, initial: initializer::Kind) -> Place {
    let (home, target) = directory();
    let rows: Vec<_> = (0..count)
        .map(|n| {
            let id = if n == 0 { u64::MAX } else { n * 7 };
            (id, n as u32, vec![n as f32, if n == 5 { f32::NAN } else { -0.0 }, 0.5 + n as f32])
        })
        .collect();
    let block = |first: f32| (0..3 * BLOCK).map(|at| first + at as f32).collect::<Vec<f32>>();
    let blocks = vec![(0, 11, block(0.25))];
    let mut runs = put(&target, ITEMS, RunShape { dim: 2, state: 1, notes: 0 }, &rows).await;
    let shape = RunShape { dim: BLOCK as u32, state: 2 * BLOCK as u32, notes: 0 };
    runs.extend(put(&target, NET, shape, &blocks).await);
    let mut content = content_of(&target, "day-1", 1, runs).await.expect("put");
    let kind = optimizer::Kind::RowwiseAdagrad(RowwiseAdagrad { lr: 0.1, ..Default::default() });
    let items = TableDefinition {
        name: "items".into(),
        dim: 2,
        optimizer: Some(Optimizer { kind: Some(kind), ..Default::default() }),
        ..Default::default()
    };
    let kind = optimizer::Kind::Adam(Adam::default());
    let net = TableDefinition {
        name: "net.w".into(),
        kind: 1,
        dim: BLOCK as u32,
        optimizer: Some(Optimizer { kind: Some(kind), ..Default::default() }),
        initializer: initializer(initial),
        tensor: Some(TensorDefinition { shape: SHAPE.to_vec(), dtype: 0 }),
        ..Default::default()
    };
    content.tables = vec![entry(ITEMS, items, rows.len()), entry(NET, net, blocks.len())];
    Place { _home: home, target, content, rows, blocks }
}

pub(crate) fn options(format: Format) -> ExportOptions {
    ExportOptions { format, tables: Vec::new(), with_slots: true, fill: None, file_bytes_max: 1 << 30 }
}

impl Place {
    pub(crate) async fn export(&self, out: &Path, options: &ExportOptions) -> Result<Exported, ExportError> {
        export(&self.target, &self.content, out, options, |_| ()).await
    }

    /// All tensors, elements in the order of keys.
    fn expected(&self, initial: f32) -> Found {
        let mut rows: Vec<_> = self.rows.iter().collect();
        rows.sort_by_key(|(id, ..)| key_of(ITEMS, *id));
        let floats =
            |floats: Vec<f32>| floats.iter().flat_map(|f| f.to_bits().to_le_bytes()).collect::<Vec<u8>>();
        let words = |words: Vec<u64>| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>();
        let count = rows.len() as u64;
        let of = |range: std::ops::Range<usize>| {
            floats(rows.iter().flat_map(|(_, _, floats)| floats[range.clone()].to_vec()).collect())
        };
        let elements = (SHAPE[0] * SHAPE[1]) as usize;
        let block = |slot: usize, initial: f32| {
            let mut all = self.blocks[0].2[slot * BLOCK..(slot + 1) * BLOCK].to_vec();
            all.resize(elements, initial);
            (SHAPE.to_vec(), floats(all))
        };
        [
            ("items.ids", (vec![count], words(rows.iter().map(|(id, ..)| *id).collect()))),
            ("items.vectors", (vec![count, 2], of(0..2))),
            ("items.slots.sum", (vec![count, 1], of(2..3))),
            (
                "items.steps",
                (vec![count], words(rows.iter().map(|(_, steps, _)| u64::from(*steps)).collect())),
            ),
            ("net.w", block(0, initial)),
            ("net.w.slots.exp_avg", block(1, 0.0)),
            ("net.w.slots.exp_avg_sq", block(2, 0.0)),
            ("net.w.steps", (vec![2], words(vec![11, 0]))),
        ]
        .map(|(name, found)| (name.to_owned(), found))
        .into()
    }
}

fn read_safetensors(path: &Path) -> Found {
    let bytes = std::fs::read(path).expect("a file");
    let (head, metadata) = SafeTensors::read_metadata(&bytes).expect("a header");
    assert_eq!(head % 8, 0, "tensors are aligned");
    assert_eq!(metadata.metadata().as_ref().expect("metadata")["evershard.checkpoint"], "day-1");
    let file = SafeTensors::deserialize(&bytes).expect("safetensors");
    let tensors = file.tensors();
    let found = tensors.into_iter().map(|(name, tensor)| {
        let dtype = match name.rsplit('.').next() {
            Some("ids") => FileDtype::U64,
            Some("steps") => FileDtype::I64,
            _ => FileDtype::F32,
        };
        assert_eq!(tensor.dtype(), dtype, "{name}");
        (name, (tensor.shape().iter().map(|size| *size as u64).collect(), tensor.data().to_vec()))
    });
    found.collect()
}

fn read_npz(path: &Path) -> Found {
    let mut archive = zip::ZipArchive::new(std::fs::File::open(path).expect("a file")).expect("a zip file");
    let mut found = Found::new();
    for number in 0..archive.len() {
        let mut entry = archive.by_index(number).expect("an entry");
        let name = entry.name().expect("a name").strip_suffix(".npy").expect("an array").to_owned();
        let mut bytes = Vec::new();
        // The crc32 is compared by whoever reads.
        entry.read_to_end(&mut bytes).expect("whole");
        let head = 10 + usize::from(u16::from_le_bytes([bytes[8], bytes[9]]));
        let text = std::str::from_utf8(&bytes[10..head]).expect("text");
        let shape = &text[text.find("'shape': (").expect("a shape") + 10..text.find("), }").expect("an end")];
        let sizes = shape.split(',').filter(|size| !size.trim().is_empty());
        let shape = sizes.map(|size| size.trim().parse().expect("a size")).collect();
        found.insert(name, (shape, bytes[head..].to_vec()));
    }
    found
}

fn names_in(out: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(out).expect("a folder");
    let mut names: Vec<String> =
        entries.map(|entry| entry.expect("an entry").file_name().into_string().expect("text")).collect();
    names.sort();
    names
}

#[tokio::test]
async fn safetensors_come_back_to_the_bit() {
    for count in [0, 1, 5000] {
        let place = place(count, initializer::Kind::Constant(Constant { value: 0.75 })).await;
        let out = TempDir::new().expect("a folder");
        let done = place.export(out.path(), &options(Format::Safetensors)).await.expect("exported");
        assert_eq!(names_in(out.path()), ["day-1.safetensors"]);
        assert_eq!(done.files, [(out.path().join("day-1.safetensors"), done.files[0].1)]);
        let found = read_safetensors(&done.files[0].0);
        assert!(found == place.expected(0.75), "{count} rows");
        let described: Vec<&Tensor> = done.tables.iter().flat_map(|table| &table.tensors).collect();
        assert_eq!(described.len(), found.len());
        assert!(described.iter().all(|tensor| found[&tensor.name].0 == tensor.shape));
    }
}

#[tokio::test]
async fn several_safetensors_files_have_an_index() {
    let place = place(100, initializer::Kind::Constant(Constant { value: 0.75 })).await;
    let out = TempDir::new().expect("a folder");
    let options = ExportOptions { file_bytes_max: 90_000, ..options(Format::Safetensors) };
    place.export(out.path(), &options).await.expect("exported");
    let names = names_in(out.path());
    assert_eq!(names.last().expect("a file"), "day-1.safetensors.index.json");
    assert!(
        names.len() > 3 && names[0] == format!("day-1-00001-of-{:05}.safetensors", names.len() - 1),
        "{names:?}"
    );
    let text = std::fs::read(out.path().join("day-1.safetensors.index.json")).expect("an index");
    let index: serde_json::Value = serde_json::from_slice(&text).expect("JSON");
    let mut all = Found::new();
    for name in &names[..names.len() - 1] {
        for (tensor, found) in read_safetensors(&out.path().join(name)) {
            assert_eq!(index["weight_map"][&tensor], **name);
            all.insert(tensor, found);
        }
    }
    let bytes: usize = all.values().map(|(_, bytes)| bytes.len()).sum();
    assert_eq!(index["metadata"]["total_size"], bytes);
    assert!(all == place.expected(0.75));
}

#[tokio::test]
async fn npz_comes_back_to_the_bit() {
    for count in [0, 5000] {
        let place = place(count, initializer::Kind::Constant(Constant { value: 0.75 })).await;
        let out = TempDir::new().expect("a folder");
        let done = place.export(out.path(), &options(Format::Npz)).await.expect("exported");
        assert_eq!(names_in(out.path()), ["day-1.npz"], "no spools are left");
        assert!(read_npz(&done.files[0].0) == place.expected(0.75), "{count} rows");
    }
}

#[tokio::test]
async fn only_what_is_wanted_is_written() {
    let place = place(10, initializer::Kind::Constant(Constant { value: 0.75 })).await;
    let out = TempDir::new().expect("a folder");
    let some = ExportOptions { tables: vec!["items".into()], with_slots: false, ..options(Format::Npz) };
    let done = place.export(out.path(), &some).await.expect("exported");
    let found: Vec<String> = read_npz(&done.files[0].0).into_keys().collect();
    assert_eq!(found, ["items.ids", "items.vectors"]);
    let error = place.export(out.path(), &some).await.expect_err("it is there");
    assert!(matches!(error, ExportError::Exists { .. }), "{error}");
    let unknown = ExportOptions { tables: vec!["nothing".into()], ..some };
    let error = place.export(out.path(), &unknown).await.expect_err("unknown").to_string();
    assert!(error.contains("nothing") && error.contains("items, net.w"), "{error}");
}

#[tokio::test]
async fn what_only_a_server_can_compute_is_filled_or_refused() {
    let place = place(10, initializer::Kind::Glorot(Glorot::default())).await;
    let out = TempDir::new().expect("a folder");
    for format in [Format::Safetensors, Format::Npz] {
        let error = place.export(out.path(), &options(format)).await.expect_err("refused").to_string();
        assert!(error.starts_with("1 of 2 blocks of tensor net.w"), "{error}");
        assert_eq!(names_in(out.path()), [""; 0], "nothing is left");
    }
    let filled = ExportOptions { fill: Some(-1.0), ..options(Format::Safetensors) };
    let done = place.export(out.path(), &filled).await.expect("exported");
    assert!(read_safetensors(&done.files[0].0) == place.expected(-1.0));
}

#[tokio::test]
async fn a_checkpoint_that_contradicts_itself_is_not_exported() {
    let mut place = place(1500, initializer::Kind::Constant(Constant { value: 0.75 })).await;
    let out = TempDir::new().expect("a folder");
    for rows in [1499, 1501] {
        place.content.tables[0].rows = rows;
        let error = place.export(out.path(), &options(Format::Safetensors)).await.expect_err("refused");
        assert!(error.to_string().contains(&format!("rows, and not {rows}")), "{error}");
    }
    place.content.tables[0].rows = 1500;
    // A definition that its rows do not have.
    let mut definition = place.content.tables[0].decode().expect("a definition");
    definition.optimizer = None;
    place.content.tables[0].definition = definition.encode_to_vec();
    let error = place.export(out.path(), &options(Format::Npz)).await.expect_err("refused").to_string();
    assert!(error.contains("does not match the table's definition"), "{error}");
    // Two tables of one name.
    let mut other = place.content.tables[1].clone();
    (other.name, other.number) = ("items.ids".into(), 10);
    place.content.tables.push(other);
    let error = place.export(out.path(), &options(Format::Npz)).await.expect_err("refused");
    assert!(matches!(error, ExportError::OneName { .. }), "{error}");
    assert_eq!(names_in(out.path()), [""; 0], "nothing is left");
}

#[cfg(feature = "parquet")]
mod parquet_files {
    use parquet::file::reader::{FileReader, SerializedFileReader};
    use parquet::record::{Field, RowAccessor};

    use super::*;

    fn bits(fields: &[Field]) -> Vec<u32> {
        let float = |field: &Field| match field {
            Field::Float(value) => value.to_bits(),
            other => panic!("{other:?} is no float"),
        };
        fields.iter().map(float).collect()
    }

    #[tokio::test]
    async fn parquet_comes_back_to_the_bit() {
        for count in [0, 5000] {
            let place = place(count, initializer::Kind::Constant(Constant { value: 0.75 })).await;
            let out = TempDir::new().expect("a folder");
            place.export(out.path(), &options(Format::Parquet)).await.expect("exported");
            assert_eq!(names_in(out.path()), ["items.parquet", "net.w.parquet"]);
            let open = |name: &str| {
                SerializedFileReader::new(std::fs::File::open(out.path().join(name)).expect("a file"))
                    .expect("Parquet")
            };
            let mut expected: Vec<_> = place.rows.iter().collect();
            expected.sort_by_key(|(id, ..)| key_of(ITEMS, *id));
            let items = open("items.parquet");
            let mut rows = 0;
            for (row, (id, steps, floats)) in items.get_row_iter(None).expect("rows").zip(&expected) {
                let row = row.expect("a row");
                assert_eq!(row.get_ulong(0).expect("an id"), *id);
                let floats: Vec<u32> = floats.iter().map(|float| float.to_bits()).collect();
                assert_eq!(bits(row.get_list(1).expect("a list").elements()), floats[..2]);
                assert_eq!(bits(row.get_list(2).expect("a list").elements()), floats[2..]);
                assert_eq!(row.get_long(3).expect("steps"), i64::from(*steps));
                rows += 1;
            }
            assert_eq!(rows, expected.len());
            let net = open("net.w.parquet");
            let metadata = net.metadata().file_metadata().key_value_metadata().expect("metadata");
            let shape = metadata.iter().find(|pair| pair.key == "shape").and_then(|pair| pair.value.clone());
            assert_eq!(shape.as_deref(), Some("[3, 7000]"));
            let (mut values, mut steps) = (Vec::new(), Vec::new());
            for row in net.get_row_iter(None).expect("rows") {
                let row = row.expect("a row");
                values.extend(row.get_float(0).expect("a value").to_bits().to_le_bytes());
                steps.push(row.get_long(3).expect("steps"));
            }
            assert!(values == place.expected(0.75)["net.w"].1);
            assert_eq!((steps[BLOCK - 1], steps[BLOCK], steps.len()), (11, 0, 21_000));
        }
    }
}
