//! Compiles the file system hook, for which RocksDB's C interface has no place.

use std::path::PathBuf;

const SOURCE: &str = "src/rocks/batch/hook.cc";

fn main() -> Result<(), std::env::VarError> {
    println!("cargo:rerun-if-changed={SOURCE}");
    let headers = PathBuf::from(std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?).join("rocksdb/include");
    cc::Build::new()
        .cpp(true)
        .std("c++20")
        // RocksDB may be built without type information.
        .flag("-fno-rtti")
        .define("NDEBUG", None)
        .warnings(false)
        .include(headers)
        .file(SOURCE)
        .compile("evershard_hook");
    Ok(())
}
