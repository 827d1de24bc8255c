//! Generated histories, and saved ones that once had a finding.

use std::collections::BTreeSet;

use evershard_formats::golden::package;

use crate::support::Run;

/// Another kind changes the history of every seed. These have a fixed history instead.
const WITHOUT: &str = "--without=restore-job,fenced-upload,cluster-schedule,return-volume,replace-frozen,crash-loop,\
                       idle-copy,live-schedule,lose-host,rewind,go-back,launch,share-target,fenced-write,come-back,\
                       fork,new-stage,other-writer,promotion,forget,resident,resident-death";

#[test]
fn generated_histories_match_the_model() {
    let report =
        Run::new(&["--seed=1", "--histories=10", "--no-bias", WITHOUT, "--parallel=1"]).expect_valid();
    assert_eq!(report["histories"], 10);
    assert!(report["operations"].as_object().unwrap().len() > 30, "{}", report["operations"]);
}

#[test]
fn a_seed_gives_one_execution() {
    let digests = |parallel| {
        Run::new(&["--seed=100", "--histories=2", "--no-bias", WITHOUT, parallel]).expect_valid()["digests"]
            .take()
    };
    let first = digests("--parallel=1");
    assert_eq!(first, digests("--parallel=2"));
    assert_eq!(BTreeSet::from_iter(first.as_object().unwrap().values().map(ToString::to_string)).len(), 2);
}

#[test]
fn saved_histories_match_the_model() {
    let folder = package(env!("CARGO_MANIFEST_DIR")).join("tests/histories/found");
    let files = Vec::from_iter(std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()));
    assert!(!files.is_empty());
    for file in files {
        eprintln!("{}", file.display());
        Run::of(&serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap()).expect_valid();
    }
}

#[test]
fn the_whole_job_has_exact_sums_on_a_small_cluster() {
    let mut history: serde_json::Value = serde_json::from_str(include_str!("../../whole-job.json")).unwrap();
    for (name, count) in [("nodes", 4), ("shards", 8), ("workers", 6)] {
        history["setup"][name] = count.into();
    }
    let mut run = Run::of(&history);
    assert_eq!(run.expect_valid()["comparisons"], 6);
    let events = run.events(1);
    assert!(events.contains("per step") && events.contains("on each of 3 servers"), "{events}");
}
