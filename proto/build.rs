//! Generates the gRPC types with protox (pure Rust), so that no `protoc` is needed to build Evershard.

use std::path::PathBuf;

const FILES: [&str; 22] = [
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
    "evershard/v1/mirror.proto",
    "evershard/v1/history.proto",
    "evershard/v1/launch.proto",
    "evershard/v1/run.proto",
    "evershard/v1/hold.proto",
];

/// Repeated fields that get a collection of `crate::persistent` instead of a `Vec`: the message, the field and its type.
const PERSISTENT: [(&str, &str, &str); 13] = [
    ("MetaState", "groups", "List<GroupPlacement>"),
    ("MetaState", "tables", "List<MetaTable>"),
    ("MetaState", "sessions", "List<MetaSession>"),
    ("MetaState", "jobs", "List<MetaJob>"),
    ("MetaState", "finished_splits", "List<FinishedSplit>"),
    ("MetaState", "decisions", "List<StepDecision>"),
    ("MetaState", "launches", "List<Launch>"),
    ("MetaState", "recoveries", "List<Recovery>"),
    ("MetaState", "discarded", "List<SetAside>"),
    ("MetaState", "forgettings", "List<Forgetting>"),
    ("Launch", "hosts", "Hosts"),
    ("JobData", "open", "Leases"),
    ("JobData", "forgotten", "Leases"),
];

/// prost has no option for the type of a repeated field, so this edits the generated code.
fn make_persistent(mut code: String) -> Option<String> {
    const CODEC: &str = "#[prost(prost_path = \"crate::persistent::codec\")]\n";
    for (message, field, collection) in PERSISTENT {
        let at = code.find(&format!("pub struct {message} {{"))?;
        let from = at + code[at..].find(&format!("pub {field}: "))?;
        let to = from + code[from..].find(',')?;
        code.replace_range(from..to, &format!("pub {field}: crate::persistent::{collection}"));
        if !code[..at].ends_with(CODEC) {
            code.insert_str(at, CODEC);
        }
    }
    Some(code)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=evershard");
    let descriptors = protox::compile(FILES, ["."])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("evershard_descriptors.bin"), prost::Message::encode_to_vec(&descriptors))?;
    tonic_prost_build::configure().bytes(".").compile_fds(descriptors)?;
    let generated = out.join("evershard.v1.rs");
    let code = make_persistent(std::fs::read_to_string(&generated)?);
    std::fs::write(generated, code.ok_or("a field of PERSISTENT is not in the generated code")?)?;
    Ok(())
}
