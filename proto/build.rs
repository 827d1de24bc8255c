//! Generates the gRPC types with protox (pure Rust), so that no `protoc` is needed to build Evershard.

use std::path::PathBuf;

const FILES: [&str; 17] = [
    "evershard/v1/parameter.proto",
    "evershard/v1/admin.proto",
    "evershard/v1/checkpoint.proto",
    "evershard/v1/job.proto",
    "evershard/v1/raft.proto",
    "evershard/v1/command.proto",
    "evershard/v1/replay.proto",
    "evershard/v1/table.proto",
    "evershard/v1/step.proto",
    "evershard/v1/cluster.proto",
    "evershard/v1/search.proto",
    "evershard/v1/namespace.proto",
    "evershard/v1/import.proto",
    "evershard/v1/monitor.proto",
    "evershard/v1/local_state.proto",
    "evershard/v1/stream.proto",
    "evershard/v1/link.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=evershard");
    let descriptors = protox::compile(FILES, ["."])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("evershard_descriptors.bin"), prost::Message::encode_to_vec(&descriptors))?;
    tonic_prost_build::configure().bytes(".").compile_fds(descriptors)?;
    Ok(())
}
