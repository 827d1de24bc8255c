//! Golden files: the bytes of one version of a format. Stores and logs in the field hold such bytes, so a file never
//! changes; a new layout gets a new version number and a new file.

use std::path::{Path, PathBuf};

/// Set to write the files of a new version instead of comparing with them.
const BLESS: &str = "EVERSHARD_BLESS";

/// Where the crate is whose tests run: cargo and nextest say it to every test. `built_in`, its `env!("CARGO_MANIFEST_DIR")`, is where it was
/// built: in another checkout perhaps, which may be gone.
#[must_use]
pub fn package(built_in: &str) -> PathBuf {
    std::env::var_os("CARGO_MANIFEST_DIR").map_or_else(|| PathBuf::from(built_in), PathBuf::from)
}

/// The root of the checkout whose tests run.
///
/// # Panics
/// Outside a checkout.
#[must_use]
pub fn repository() -> PathBuf {
    let package = package(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().find(|folder| folder.join("Cargo.lock").exists()).expect("a checkout").to_owned()
}

/// [`golden`], for the server's crates, which share `tests/golden`.
#[must_use]
pub fn server_golden(name: &str, encoded: &[u8]) -> Vec<u8> {
    golden_in(&repository().join("tests/golden"), name, encoded)
}

/// Compares what is encoded today with the golden file `name` of a crate (`env!("CARGO_MANIFEST_DIR")`), and gives the
/// file's bytes, for decoding.
///
/// # Panics
/// When they differ, or the file cannot be read.
#[must_use]
pub fn golden(crate_directory: &str, name: &str, encoded: &[u8]) -> Vec<u8> {
    golden_in(&package(crate_directory).join("golden"), name, encoded)
}

/// [`golden`], for a file in another directory.
#[must_use]
pub fn golden_in(directory: &Path, name: &str, encoded: &[u8]) -> Vec<u8> {
    let path = directory.join(name);
    if std::env::var_os(BLESS).is_some() && !path.exists() {
        std::fs::create_dir_all(path.parent().expect("a file in a folder"))
            .expect("the folder of golden files");
        std::fs::write(&path, encoded).expect("a golden file");
    }
    let golden = std::fs::read(&path).unwrap_or_else(|error| {
        panic!("{}: {error} ({BLESS}=1 writes the file of a new version)", path.display())
    });
    assert!(
        golden == encoded,
        "the layout of {name} has changed; bytes in the field are read with it\n golden {golden:02x?}\nencoded {encoded:02x?}"
    );
    golden
}
