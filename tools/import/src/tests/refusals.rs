//! Input that has a plausible but wrong reading is refused with its cause.

use std::io::{Cursor, Write};

use evershard_proto::v1::TableDefinition;
use tempfile::TempDir;

use super::{npy_of, write};
use crate::{Import, ImportError, ImportOptions};

/// The width of the new table that a directory of these files makes, or the error.
fn width(files: &[(&str, &[u8])], options: ImportOptions) -> Result<u32, String> {
    let home = TempDir::new().expect("a folder");
    let paths: Vec<_> = files.iter().map(|(name, bytes)| write(&home, name, bytes)).collect();
    let paths = if files.len() > 1 { vec![home.path().to_owned()] } else { paths };
    let checked = |import: Import| {
        let dim = import.new_dim()?;
        import.review(&TableDefinition { dim, ..TableDefinition::default() }).map(|_| dim)
    };
    Import::open_with(&paths, options).and_then(checked).map_err(|error: ImportError| error.to_string())
}

#[track_caller]
fn assert_refused(files: &[(&str, &[u8])], cause: &str) {
    let error = width(files, ImportOptions::default()).expect_err(cause);
    assert!(error.contains(cause), "{error}");
}

#[test]
fn a_vector_per_file_does_not_become_rows_of_one_value() {
    let (vector, longer) = (npy_of("<f4", "(4,)", &[0; 16]), npy_of("<f4", "(5,)", &[0; 20]));
    let (column, text) = (npy_of("<f4", "(4, 1)", &[0; 16]), b"0.5\n0.25\n1.5\n");
    for (names, bytes) in [
        (["3.npy", "17.npy"], &vector[..]),
        (["item_0.npy", "item_1.npy"], &vector),
        (["item_0.npy", "item_1.npy"], &column),
        (["item_0.txt", "item_1.txt"], text),
    ] {
        let files = names.map(|name| (name, bytes));
        assert_refused(&files, "may be one vector");
        assert_eq!(width(&files, ImportOptions { row_numbers: true, ..ImportOptions::default() }), Ok(1));
    }
    for files in
        [[("part-0.npy", &vector[..]), ("part-1.npy", &vector)], [("0.npy", &longer), ("1.npy", &vector)]]
    {
        assert_eq!(width(&files, ImportOptions::default()), Ok(1));
    }
}

#[test]
fn a_value_per_line_does_not_become_the_last_value_of_each_id() {
    let exploded: [(_, &[u8]); 1] = [("a.csv", b"id,emb\n7,0.5\n7,0.25\n9,1.5\n9,2.5\n")];
    assert_refused(&exploded, "each id has 2 values");
    assert_eq!(width(&exploded, ImportOptions { ids: Some("id".into()), ..ImportOptions::default() }), Ok(1));
    let updated: &[u8] = b"id,bias\n7,0.5\n7,0.25\n9,1.5\n8,2.5\n";
    assert_eq!(width(&[("a.csv", updated)], ImportOptions::default()), Ok(1));
}

#[test]
fn counts_do_not_become_ids() {
    let counted: [(_, &[u8]); 1] = [("a.csv", b"clicks,d0,d1\n1200,0.5,0.25\n370,1.5,1.25\n")];
    assert_refused(&counted, "--ids with one of: 'clicks'");
    assert_eq!(
        width(&counted, ImportOptions { ids: Some("clicks".into()), ..ImportOptions::default() }),
        Ok(2)
    );
}

#[test]
fn a_key_does_not_swallow_the_first_value() {
    let joined: [(_, &[u8]); 1] = [("a.txt", b"7:0.5 1.5 2.5\n9:1 0.25 3.5\n")];
    for hash_ids in [false, true] {
        let error =
            width(&joined, ImportOptions { hash_ids, row_numbers: !hash_ids, ..ImportOptions::default() });
        assert!(error.unwrap_err().contains("--separator ':'"));
    }
    assert_eq!(width(&joined, ImportOptions { separator: Some(b':'), ..ImportOptions::default() }), Ok(3));
    let keys: [(_, &[u8]); 1] = [("a.txt", b"user:7 1.5 2.5\nuser:9 0.25 3.5\n")];
    assert_eq!(width(&keys, ImportOptions { hash_ids: true, ..ImportOptions::default() }), Ok(2));
}

#[test]
fn different_keys_do_not_become_one_id() {
    let file = |keys: &[&str]| {
        format!("id,x,y\n{}", keys.iter().map(|key| format!("{key},0.5,1.5\n")).collect::<String>())
    };
    for pair in [["007", "7"], ["+7", "7"], ["7.0", "7"], ["-0", "0"], ["-1", "18446744073709551615"]] {
        // A real repetition comes first.
        let text = file(&["0", "0", pair[0], "3", pair[1]]);
        assert_refused(&[("a.csv", text.as_bytes())], "are the same number");
        let hashed = ImportOptions { hash_ids: true, ..ImportOptions::default() };
        assert_eq!(width(&[("a.csv", text.as_bytes())], hashed), Ok(2));
    }
    let parts = [file(&["007", "1"]), file(&["7", "2"])];
    assert_refused(
        &[("part-0.csv", parts[0].as_bytes()), ("part-1.csv", parts[1].as_bytes())],
        "same number",
    );
    let padded = file(&["007", "042", "007"]);
    assert_eq!(width(&[("a.csv", padded.as_bytes())], ImportOptions::default()), Ok(2));
}

#[test]
fn files_of_r_matlab_and_scipy_are_refused_with_their_cause() {
    let table = "\"V1\" \"V2\"\n\"7\" 0.5 1.5\n\"3\" 2.5 3.5\n";
    for separator in [" ", ",", "\t"] {
        assert_refused(&[("a.txt", table.replace(' ', separator).as_bytes())], "row names");
    }
    assert_refused(
        &[("a.mtx", b"%%MatrixMarket matrix array real general\n2 1\n0.5\n1.5\n")],
        "Matrix Market",
    );
    assert_refused(&[("a.mat", b"MATLAB 5.0 MAT-file, Platform: posix\0")], "MATLAB");
    assert_refused(&[("a.rds", b"X\n\0\0\0\x03")], "R data");
    for layout in [["indices", "indptr"], ["row", "col"]] {
        let mut archive = zip::ZipWriter::new(Cursor::new(Vec::new()));
        let stored =
            zip::write::SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored);
        for name in ["data", "format", "shape"].iter().chain(&layout) {
            archive.start_file(format!("{name}.npy"), stored).expect("started");
            archive.write_all(&npy_of("<f4", "(2,)", &[0; 8])).expect("written");
        }
        assert_refused(&[("a.npz", &archive.finish().expect("finished").into_inner())], "SciPy sparse");
    }
}
