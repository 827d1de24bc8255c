//! What others wrote comes in to the bit, what is damaged is an error, and nothing is taken by a length that was only read.

mod refusals;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;

use ::safetensors::Dtype as FileDtype;
use ::safetensors::tensor::{TensorView, serialize};
use evershard_formats::{bytes_or_damaged, frugal};
use half::{bf16, f16};
use proptest::prelude::*;
use tempfile::TempDir;

use super::array::{Array, Dtype};
use super::blob::{Blob, Codec};
use super::chunks::Reader;
use super::field::Source;
use super::*;

/// All rows, by id: the bits of their values.
fn rows_of(import: &Import, width: u32) -> Result<BTreeMap<u64, Vec<u32>>, ImportError> {
    let (mut rows, mut batch, mut found) = (import.rows(width)?, ImportBatch::default(), BTreeMap::new());
    while rows.next_batch(&mut batch)? {
        let values = batch.values.chunks(width as usize);
        assert_eq!(values.len(), batch.ids.len());
        found.extend(
            batch.ids.iter().copied().zip(values.map(|row| row.iter().map(|v| v.to_bits()).collect())),
        );
    }
    Ok(found)
}

fn write(home: &TempDir, name: &str, bytes: &[u8]) -> PathBuf {
    let path = home.path().join(name);
    std::fs::write(&path, bytes).expect("written");
    path
}

/// A safetensors file of these arrays.
fn safetensors_of(arrays: &[(&str, FileDtype, &[usize], &[u8])]) -> Vec<u8> {
    let views: Vec<(String, TensorView<'_>)> = arrays
        .iter()
        .map(|&(name, dtype, shape, bytes)| {
            (name.to_owned(), TensorView::new(dtype, shape.to_vec(), bytes).expect("a tensor"))
        })
        .collect();
    serialize(views, None).expect("written")
}

/// An npy file.
fn npy_of(descr: &str, shape: &str, bytes: &[u8]) -> Vec<u8> {
    let mut text = format!("{{'descr': '{descr}', 'fortran_order': False, 'shape': {shape}, }}");
    text.push_str(&" ".repeat(63 - (text.len() + 10) % 64));
    text.push('\n');
    let length = u16::try_from(text.len()).expect("short").to_le_bytes();
    [b"\x93NUMPY\x01\x00", &length[..], text.as_bytes(), bytes].concat()
}

#[test]
fn plain_arrays_of_every_float_have_their_rows_numbers_for_ids() {
    let home = TempDir::new().expect("a folder");
    let values = [1.0_f32, -2.5, 0.0, -0.0, 65504.0, f32::INFINITY];
    let half: Vec<u8> = values.iter().flat_map(|v| f16::from_f32(*v).to_le_bytes()).collect();
    let brain: Vec<u8> = values.iter().flat_map(|v| bf16::from_f32(*v).to_le_bytes()).collect();
    let single: Vec<u8> = values.iter().flat_map(|v| v.to_le_bytes()).collect();
    let double: Vec<u8> = values.iter().flat_map(|v| f64::from(*v).to_le_bytes()).collect();
    let file = write(
        &home,
        "model.safetensors",
        &safetensors_of(&[
            ("f16", FileDtype::F16, &[3, 2], &half),
            ("bf16", FileDtype::BF16, &[3, 2], &brain),
            ("f32", FileDtype::F32, &[3, 2], &single),
            ("f64", FileDtype::F64, &[3, 2], &double),
            ("flag", FileDtype::BOOL, &[1], &[1]),
        ]),
    );
    let numpy = [("<f2", &half), ("<f4", &single), ("<f8", &double)];
    let mut imports: Vec<Import> = ["f16", "bf16", "f32", "f64"]
        .map(|name| Import::open(std::slice::from_ref(&file), "items", Some(name)).expect(name))
        .into();
    for (descr, bytes) in numpy {
        let path = write(&home, &format!("{}.npy", &descr[1..]), &npy_of(descr, "(3, 2)", bytes));
        imports.push(Import::open(&[path], "items", None).expect("the only array"));
    }
    for (number, import) in imports.iter().enumerate() {
        assert_eq!((import.dim().expect("rows"), import.has_ids()), (2, false));
        let mut expected: Vec<f32> = values.into();
        if number == 1 {
            expected[4] = 65536.0;
        }
        let bits = |row: &[f32]| row.iter().map(|value| value.to_bits()).collect::<Vec<_>>();
        let expected: BTreeMap<u64, Vec<u32>> = (0..).zip(expected.chunks(2).map(bits)).collect();
        assert_eq!(rows_of(import, 2).expect("read"), expected, "import {number}");
        let error =
            import.rows(2).expect("read").check(Some(f32::MAX), |_| ()).expect_err("infinite").to_string();
        assert!(error.contains("row 2") && error.contains("inf in column 1"), "{error}");
        import.rows(2).expect("read").check(None, |_| ()).expect("whatever it is");
    }
}

#[test]
fn what_is_no_table_says_why() {
    let home = TempDir::new().expect("a folder");
    let bytes = [0_u8; 24];
    for (name, content, what) in [
        ("items.npy", npy_of("<f4", "(1, 2, 3)", &bytes), "rows of 1 to"),
        ("b.npy", npy_of("<f4", "(1, 7)", &bytes), "cannot have 24 bytes"),
        ("c.npy", npy_of("<c8", "(1, 3)", &bytes), "type <c8 is not supported"),
        ("e.npy", npy_of("<f4", "(1, 18446744073709551615)", &bytes), "cannot have 24 bytes"),
        ("f.safetensors", [&(1_u64 << 40).to_le_bytes(), &b"{\"a\":1}"[..]].concat(), "needs 1099511627776"),
        ("nested.npy", npy_of("<f4", &"{".repeat(200), &bytes), "header is truncated or corrupt"),
        ("g.txt", b"\0\0binary".to_vec(), "none of safetensors"),
        ("h.txt", Vec::new(), "empty"),
    ] {
        let path = write(&home, name, &content);
        let error = Import::open(&[path], "items", None)
            .and_then(|import| rows_of(&import, import.dim()?))
            .expect_err(name)
            .to_string();
        assert!(error.contains(what), "{name}: {error}");
    }
}

#[test]
fn a_small_file_cannot_fill_the_temporary_directory() {
    let home = TempDir::new().expect("a folder");
    let header = npy_of("<f4", "(2, 2)", &[0; 16]);
    let padding = zstd::encode_all(&vec![0; 1 << 20][..], 1).expect("packed");
    let packed = [zstd::encode_all(&header[..], 1).expect("packed"), padding.repeat(1000)].concat();
    let error = Import::open(&[write(&home, "a.npy.zst", &packed)], "items", None).expect_err("too large");
    assert!(error.to_string().contains("unpack it first"), "{error}");
}

#[test]
fn an_index_names_files_beside_it() {
    let home = TempDir::new().expect("a folder");
    for (text, what) in [
        (r#"{"weight_map":{"a":"none.safetensors"}}"#, "cannot open"),
        (r#"{"weight_map":{"a":"../x.safetensors"}}"#, "no file beside it"),
        (r#"{"weight_map":{"a":"/x.safetensors"}}"#, "no file beside it"),
        (r#"{"weight_map":{"a":"x.safeten"#, "EOF"),
        (r#"{"metadata":{}}"#, "weight_map"),
    ] {
        let index = write(&home, "m.safetensors.index.json", text.as_bytes());
        let error = Import::open(&[index], "a", None).expect_err(text).to_string();
        assert!(error.contains(what), "{text}: {error}");
    }
}

#[test]
fn tensors_that_overlap_or_leave_gaps_are_refused() {
    let home = TempDir::new().expect("a folder");
    let entry = |name: &str, start: u64, end: u64| {
        format!(
            "\"{name}\":{{\"dtype\":\"F32\",\"shape\":[{}],\"data_offsets\":[{start},{end}]}}",
            (end - start) / 4
        )
    };
    for (entries, what) in [
        ([entry("a", 0, 8), entry("b", 4, 12)], "invalid offset"),
        ([entry("a", 0, 4), entry("b", 8, 12)], "invalid offset"),
        ([entry("a", 0, 4), entry("b", 4, 8)], "8 bytes, and there are 12"),
        ([entry("a", 0, 8), entry("b", 8, 16)], "16 bytes, and there are 12"),
        ([entry("a", 0, 4), entry("a", 4, 12)], "invalid offset"),
    ] {
        let text = format!("{{{}}}", entries.join(","));
        let bytes = [&(text.len() as u64).to_le_bytes()[..], text.as_bytes(), &[0; 12]].concat();
        let path = write(&home, "x.safetensors", &bytes);
        let error = Import::open(&[path], "a", None).expect_err(what).to_string();
        assert!(error.contains(what), "{error}");
    }
}

#[test]
fn packed_elements_are_unpacked_and_their_checksum_is_compared() {
    let home = TempDir::new().expect("a folder");
    let bytes: Vec<u8> = (0..200_000_u32).flat_map(|number| (number as f32).to_le_bytes()).collect();
    let whole = [&b"head"[..], &bytes].concat();
    let mut packer = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::fast());
    packer.write_all(&whole).expect("packed");
    let packed = packer.finish().expect("packed");
    let path = write(&home, "packed", &packed);
    for (damage, problem) in [(0, None), (1, Some("checksum mismatch"))] {
        let mut blob = Blob::of_file(&path).expect("a file");
        (blob.codec, blob.crc32) = (Some(Codec::Deflate), Some(crc32fast::hash(&whole) ^ damage));
        let array = Array {
            strides: Vec::new(),
            name: "a".into(),
            dtype: Dtype::F32,
            said: "<f4".into(),
            shape: vec![200_000],
            is_row_major: true,
            blob,
            head: 4,
        };
        let (mut stream, mut values) = (Reader::new(array.weights().expect("opened")), Vec::new());
        stream.read(150_000, &mut values).expect("read");
        let end = stream.read(50_000, &mut values);
        match problem {
            None => assert!(
                end.is_ok() && values.iter().zip(0_u32..).all(|(value, number)| *value == number as f32)
            ),
            Some(problem) => assert!(end.expect_err("damaged").to_string().contains(problem)),
        }
    }
}

fn sample_safetensors() -> Vec<u8> {
    safetensors_of(&[
        ("items.ids", FileDtype::U64, &[3], &[7; 24]),
        ("items.vectors", FileDtype::F32, &[3, 2], &[1; 24]),
        ("w", FileDtype::BF16, &[2, 2], &[2; 8]),
    ])
}

/// An archive of two arrays, stored.
fn sample_npz() -> Vec<u8> {
    let mut archive = zip::ZipWriter::new(std::io::Cursor::new(Vec::new()));
    let options = zip::write::SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored);
    for (name, bytes) in [
        ("items.ids.npy", npy_of("<u8", "(3,)", &[7; 24])),
        ("items.vectors.npy", npy_of("<f4", "(3, 2)", &[1; 24])),
    ] {
        archive.start_file(name, options).expect("begun");
        archive.write_all(&bytes).expect("written");
    }
    archive.finish().expect("written").into_inner()
}

const WORD2VEC: &[u8] = b"2 2\n7 \0\0\0?\0\0\0?\n9 \0\0\0?\0\0\0?\n";
const JSON_LINES: &[u8] = b"{\"id\": 7, \"v\": [0.5, 0.5]}\n{\"v\": [0.5, 0.5], \"id\": \"9\"}\n";

/// `{"id": [7, 9], "v": tensor}` in the legacy container, which has no checksum to stop a fuzzer.
fn sample_torch() -> Vec<u8> {
    [&b"\x80\x02\x8a\nl\xfc\x9cF\xf9 j\xa8P\x19.M\xe9\x03.}."[..],
b"}q\0(U\x02id](K\x07K\x09eU\x01vctorch._utils\n_rebuild_tensor_v2\n",
b"((U\x07storagectorch\nFloatStorage\nU\x010U\x03cpuK\x04NtQK\0K\x02q\x01h\x01\x86K\x02K\x01\x86\x89}tRu.",
b"]U\x010a.", &4_u64.to_le_bytes(), &0.5_f32.to_le_bytes().repeat(4)].concat()
}

/// A stream with a string column and a list column.
fn sample_arrow() -> Vec<u8> {
    use polars_arrow_format::ipc::{self, MessageHeader, Type};

    let field = |name: &str, kind, children| ipc::Field {
        name: Some(name.into()),
        type_: Some(kind),
        children,
        ..Default::default()
    };
    let message = |header, body: &[u8]| {
        let message =
            ipc::Message { header: Some(header), body_length: body.len() as i64, ..Default::default() };
        let metadata = ipc::planus::Builder::new().finish(&message, None).to_vec();
        [&[0xff; 4][..], &(metadata.len() as u32).to_le_bytes(), &metadata, body].concat()
    };
    let float = Type::FloatingPoint(Box::new(ipc::FloatingPoint { precision: ipc::Precision::Single }));
    let fields = vec![
        field("id", Type::Utf8(Box::default()), None),
        field("v", Type::List(Box::default()), Some(vec![field("item", float, None)])),
    ];
    let buffers = [(0, 0), (0, 12), (40, 2), (0, 0), (12, 12), (0, 0), (24, 16)];
    let batch = ipc::RecordBatch {
        length: 2,
        nodes: Some([2, 2, 4].map(|length| ipc::FieldNode { length, null_count: 0 }).into()),
        buffers: Some(buffers.map(|(offset, length)| ipc::Buffer { offset, length }).into()),
        ..Default::default()
    };
    let body =
        [[0, 1, 2, 0, 2, 4].map(u32::to_le_bytes).as_flattened(), &0.5_f32.to_le_bytes().repeat(4), b"79"]
            .concat();
    let schema = ipc::Schema { fields: Some(fields), ..Default::default() };
    [
        message(MessageHeader::Schema(Box::new(schema)), &[]),
        message(MessageHeader::RecordBatch(Box::new(batch)), &body),
    ]
    .concat()
}

#[test]
fn the_samples_that_are_fuzzed_are_valid() {
    let (home, row) = (TempDir::new().expect("a folder"), vec![0.5_f32.to_bits(); 2]);
    for sample in [WORD2VEC, JSON_LINES, &sample_torch(), &sample_arrow()] {
        let import = Import::open(&[write(&home, "x", sample)], "items", None).expect("opened");
        assert_eq!(rows_of(&import, 2).expect("read"), [(7, row.clone()), (9, row.clone())].into());
    }
}

proptest! {
    #[test]
    fn fuzz_safetensors_head(bytes in bytes_or_damaged(Just(sample_safetensors()))) {
        let home = TempDir::new().expect("a folder");
        let blob = Blob::of_file(&write(&home, "x", &bytes)).expect("a file");
        if let Ok(arrays) = frugal(bytes.len(), || safetensors::read(&blob).map(|(arrays, _)| arrays)) {
            prop_assert!(arrays.iter().map(|array| array.blob.bytes).sum::<u64>() <= blob.bytes);
        }
    }


    /// Whatever an index says, it leads to no other folder.
    #[test]
    fn fuzz_safetensors_index(
        bytes in bytes_or_damaged(Just(br#"{"metadata":{"total_size":8},"weight_map":{"a":"m-1.safetensors","b":"m-2.safetensors"}}"#.to_vec())),
    ) {
        let home = TempDir::new().expect("a folder");
        let path = write(&home, "m.safetensors.index.json", &bytes);
        if let Ok(files) = frugal(bytes.len(), || index::with_indexed(&[path])) {
            prop_assert!(files.iter().all(|file| file.parent() == Some(home.path())), "{:?}", files);
        }
    }

    /// Whole files: what can be opened can be read, or says why not.
    #[test]
    fn fuzz_import(
        bytes in prop_oneof![
            bytes_or_damaged(Just(sample_safetensors())),
            bytes_or_damaged(Just(sample_npz())),
            bytes_or_damaged(Just(npy_of("<f4", "(3, 2)", &[0; 24]))),
            bytes_or_damaged(Just(sample_parquet())),
            bytes_or_damaged(Just(sample_arrow())),
            bytes_or_damaged(Just(sample_torch())),
            bytes_or_damaged(Just(WORD2VEC.to_vec())),
            bytes_or_damaged(Just(JSON_LINES.to_vec())),
            bytes_or_damaged(Just(b"title\nid;d0;d1\n7;0,5;1\n\n9;2;-1e3\n".to_vec())),
            bytes_or_damaged(Just(b"id,v\n7,\"[0.5, 1]\"\n9,[2 3]\n".to_vec())),
            bytes_or_damaged(Just(b"2 2\n7 0.5 1\n9 2 3\n".to_vec())),
        ],
    ) {
        let home = TempDir::new().expect("a folder");
        let path = write(&home, "x", &bytes);
        // The parquet and npyz crates reserve the sizes that a file declares, up to 4 GiB.
        let is_foreign = bytes.starts_with(b"PAR1") || memchr::memmem::find(&bytes, b"\x93NUMPY").is_some();
        let room = if is_foreign { 1 << 32 } else { bytes.len() + 16_384 };
        frugal(room, || {
            if let Ok(import) = Import::open(&[path], "items", None)
                && let Ok(dim) = import.dim()
                && let Ok(rows) = import.rows(dim)
            {
                let _whole_or_not = rows.check(None, |_| ());
            }
        });
    }
}

#[cfg(not(feature = "parquet"))]
fn sample_parquet() -> Vec<u8> {
    b"PAR1".to_vec()
}

#[cfg(feature = "parquet")]
fn sample_parquet() -> Vec<u8> {
    use parquet::data_type::{FloatType, Int64Type};
    use parquet::file::writer::SerializedFileWriter;
    use parquet::schema::parser::parse_message_type;

    let schema = "message t { required int64 id; optional group vector (LIST) { repeated group list { optional float element; } } }";
    let schema = parse_message_type(schema).expect("a schema");
    let mut writer = SerializedFileWriter::new(Vec::new(), schema.into(), Default::default()).expect("begun");
    for ids in [[1, 2], [3, 4]] {
        let mut group = writer.next_row_group().expect("a group");
        let mut column = group.next_column().expect("a column").expect("ids");
        column.typed::<Int64Type>().write_batch(&ids, None, None).expect("written");
        column.close().expect("closed");
        let mut column = group.next_column().expect("a column").expect("vectors");
        let levels = (Some(&[3_i16; 4][..]), Some(&[0_i16, 1, 0, 1][..]));
        column.typed::<FloatType>().write_batch(&[0.5, 1.5, 2.5, 3.5], levels.0, levels.1).expect("written");
        column.close().expect("closed");
        group.close().expect("closed");
    }
    writer.into_inner().expect("written")
}
