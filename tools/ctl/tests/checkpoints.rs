//! The whole program on a directory of checkpoints, without a cluster: exit codes, stdout, what is asked, what stays.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use bytes::Bytes;
use evershard_checkpoint::manifest::{Content, Link, LinkKind, RunEntry, ShardEntry, TableEntry};
use evershard_checkpoint::run::{RowHead, RunShape, RunWriter};
use evershard_checkpoint::target::{Target, TargetOptions};
use evershard_checkpoint::verify::verify;
use evershard_proto::key::key_of;
use evershard_proto::v1::{Optimizer, Sgd, TableDefinition, TensorDefinition, optimizer};
use evershard_test_bucket::TestBucket;
use prost::Message;
use serde_json::{Value, json};
use tempfile::TempDir;

const ITEMS: u32 = 3;
const BIAS: u32 = 5;

struct Place {
    home: TempDir,
    url: String,
}

async fn put(target: &Target, table: u32, dim: u32, rows: &[(u64, Vec<f32>)]) -> RunEntry {
    let mut rows: Vec<_> = rows.iter().map(|(id, floats)| (key_of(table, *id), floats)).collect();
    rows.sort_by_key(|(key, _)| *key);
    let mut run = RunWriter::new(table, RunShape { dim, state: 0, notes: 0 }).unwrap();
    for (key, floats) in rows {
        run.push(key, RowHead { version: 1, steps: 1, flags: 0 }, floats).unwrap();
    }
    target.put_run(&run.finish().unwrap()).await.unwrap()
}

/// A checkpoint of a table with rows of ids 0 to `rows`, and a dense tensor of three elements.
async fn create(target: &Target, name: &str, created_ms: u64, rows: u64, lr: f32) {
    let items: Vec<_> = (0..rows).map(|id| (id, vec![id as f32 * lr, 0.5])).collect();
    let runs = vec![
        put(target, ITEMS, 2, &items).await,
        put(target, BIAS, 3, &[(0, vec![1.0, -0.0, f32::MIN_POSITIVE])]).await,
    ];
    let state = target.put_state(&Bytes::from_static(b"small")).await.unwrap();
    let sgd = Optimizer { kind: Some(optimizer::Kind::Sgd(Sgd { lr })), ..Default::default() };
    let definitions = [
        TableDefinition { name: "items".into(), dim: 2, optimizer: Some(sgd), ..Default::default() },
        TableDefinition {
            name: "net.bias".into(),
            kind: 1,
            dim: 3,
            tensor: Some(TensorDefinition { shape: vec![3], dtype: 0 }),
            ..Default::default()
        },
    ];
    let table = |(number, definition): (u32, &TableDefinition)| TableEntry {
        name: definition.name.clone(),
        number,
        definition: definition.encode_to_vec(),
        definition_version: 0,
        rows: 0,
        digest: "0".repeat(32),
    };
    let link = Link { group: None, kind: LinkKind::Base, cut: 9, runs, floors: BTreeMap::new() };
    let shard = ShardEntry {
        shard: 0,
        ancestry: Vec::new(),
        group: 1,
        cut: 9,
        term: 1,
        first_key: 0,
        last_key: u64::MAX,
        links: vec![link],
        state,
    };
    let mut content = Content {
        name: name.parse().unwrap(),
        created_ms,
        cluster: "c-1".into(),
        cluster_version: 3,
        recovery_epoch: 0,
        tables: [ITEMS, BIAS].into_iter().zip(&definitions).map(table).collect(),
        shards: vec![shard],
        bytes_total: 0,
        bytes_added: 0,
        state_ms: 0,
        archive: String::new(),
        history: None,
        first_maker: String::new(),
        forgotten: Default::default(),
        release: None,
        parent: None,
        jobs: Vec::new(),
        metadata: BTreeMap::new(),
        hold_ms: 1.0,
        wait_ms: 1.0,
    };
    content.bytes_total = content.sum_of_bytes();
    let found = verify(target, &content, |_| ()).await;
    // Not whole: rows and digests are not known yet.
    for (table, found) in content.tables.iter_mut().zip(found.tables) {
        (table.rows, table.digest) = (found.rows, found.digest);
    }
    target.finish(&content).await.unwrap();
}

/// Three checkpoints, an hour between each.
async fn place() -> Place {
    let home = TempDir::new().unwrap();
    let url = format!("file://{}", home.path().join("ckpt").display());
    let target = Target::create(&url).unwrap();
    for number in 1..=3 {
        create(&target, &format!("c{number}"), 3_600_000 * number, 10 * number, 0.5 * number as f32).await;
    }
    Place { home, url }
}

impl Place {
    async fn ctl(&self, args: &[&str]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_evershardctl"));
        command.arg("checkpoint").args(args).stdin(Stdio::null()).current_dir(self.home.path());
        command.env("XDG_CONFIG_HOME", "/nowhere");
        tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
    }

    fn names(&self, folder: &str) -> Vec<String> {
        let entries = std::fs::read_dir(self.home.path().join("ckpt").join(folder)).unwrap();
        let mut names: Vec<String> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }
}

fn json_of(output: &Output) -> Value {
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Scripts rely on it: fields may come, and none may go or change its name.
#[tokio::test(flavor = "multi_thread")]
async fn every_command_keeps_its_json() {
    let place = place().await;
    let url = place.url.as_str();
    let mut all = String::new();
    for command in [
        "list --from URL",
        "show c2 --from URL",
        "verify c2 --from URL",
        "diff c1 c2 --from URL",
        "export c2 --from URL --out model --format safetensors",
        "prune --to URL --keep-last 1 --dry-run",
    ] {
        let line = command.replace("URL", url);
        let args: Vec<&str> = line.split(' ').chain(["--output", "json"]).collect();
        let output = place.ctl(&args).await;
        assert_eq!(output.status.code(), Some(0), "{command}: {}", text(&output.stderr));
        let printed = text(&output.stdout).replace(url, "URL");
        all.push_str(&format!("$ evershardctl checkpoint {command} --output json\n{printed}\n"));
    }
    insta::assert_snapshot!("json", all);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prune_is_planned_asked_about_and_done() {
    let place = place().await;
    let url = place.url.as_str();
    let files = place.names("files").len();
    assert_eq!(files, 5, "rows of each, and what all have");
    let planned = json_of(
        &place.ctl(&["prune", "--to", url, "--keep-last", "1", "--dry-run", "--output", "json"]).await,
    );
    assert_eq!(planned["removed"], json!(["c2", "c1"]));
    assert_eq!(
        (&planned["kept"], &planned["files"], &planned["dry_run"]),
        (&json!(["c3"]), &json!(2), &json!(true))
    );
    // Nobody was there to ask.
    let asked = place.ctl(&["prune", "--to", url, "--keep-last", "1"]).await;
    assert_eq!(asked.status.code(), Some(2), "{}", text(&asked.stderr));
    assert!(text(&asked.stderr).contains("--yes"));
    // The archive may lose something although every checkpoint stays.
    let asked = place.ctl(&["prune", "--to", url, "--keep-last", "9", "--archive"]).await;
    assert_eq!(asked.status.code(), Some(2), "{}", text(&asked.stderr));
    // No rule, and rules that keep nothing.
    for args in [&["prune", "--to", url, "--yes"][..], &["prune", "--to", url, "--keep-last", "0", "--yes"]] {
        assert_eq!(place.ctl(args).await.status.code(), Some(2));
    }
    assert_eq!(
        (place.names("manifests").len(), place.names("files").len()),
        (3, files),
        "nothing has changed"
    );

    let done = json_of(
        &place.ctl(&["prune", "--from", url, "--keep-hourly", "2", "--yes", "--output", "json"]).await,
    );
    assert_eq!((&done["removed"], &done["files"]), (&json!(["c1"]), &json!(1)));
    let done = place.ctl(&["prune", "--to", url, "--keep-last", "1", "--yes"]).await;
    assert_eq!(done.status.code(), Some(0), "{}", text(&done.stderr));
    let shown = text(&done.stdout);
    assert!(shown.contains("c3") && shown.contains("stays") && shown.contains("1 files"), "{shown}");
    assert_eq!((place.names("manifests"), place.names("files").len()), (vec!["c3.json".to_owned()], 3));
    let verified = place.ctl(&["verify", "c3", "--from", url]).await;
    assert_eq!(verified.status.code(), Some(0), "{}", text(&verified.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prune_says_what_keeps_it_from_files() {
    let place = place().await;
    let url = place.url.as_str();
    let writing = Target::open(url).unwrap().begin(&"c4".parse().unwrap()).await.unwrap();
    let args = ["prune", "--to", url, "--keep-last", "1", "--yes", "--output", "json"];
    let output = place.ctl(&args).await;
    let done = json_of(&output);
    assert!(done["files_left"].as_str().unwrap().contains("writing/c4-"), "{done}");
    assert!(text(&output.stderr).contains("a checkpoint is being written"));
    writing.abandon().await.unwrap();
    std::fs::write(place.home.path().join("ckpt/manifests/c9.json"), "{").unwrap();
    let output = place.ctl(&args).await;
    assert_eq!(output.status.code(), Some(1), "a manifest cannot be read");
    assert!(text(&output.stderr).contains("c9"), "{}", text(&output.stderr));
    assert_eq!(place.names("files").len(), 5);
    std::fs::remove_file(place.home.path().join("ckpt/manifests/c9.json")).unwrap();
    assert_eq!(json_of(&place.ctl(&args).await)["files"], json!(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpoints_are_compared_row_by_row() {
    let place = place().await;
    let url = place.url.as_str();
    let found = json_of(&place.ctl(&["diff", "c1", "c2", "--from", url, "--output", "json"]).await);
    let [items, bias] = &found["tables"].as_array().unwrap()[..] else { panic!("two tables: {found}") };
    assert_eq!(
        (&found["equal"], &bias["equal"], &bias["compared"]),
        (&json!(false), &json!(true), &json!("same_files"))
    );
    // Row 0 is the same; the others have half of it more.
    assert_eq!((&items["added"], &items["removed"], &items["changed"]), (&json!(10), &json!(0), &json!(9)));
    assert_eq!((&items["max_abs_diff"], &items["max_abs_diff_at"]["id"]), (&json!(4.5), &json!(9)));
    assert_eq!(items["schema"], json!([{"field": "optimizer.lr", "a": 0.5, "b": 1.0}]));
    let shown = place.ctl(&["diff", "c1", "c2", "--from", url, "--exit-code"]).await;
    assert_eq!(shown.status.code(), Some(1));
    let lines: Vec<String> = text(&shown.stdout).lines().map(str::to_owned).collect();
    let head = lines.iter().position(|line| line.trim_start().starts_with("TABLE")).unwrap();
    assert!(lines[..head].iter().any(|line| line.contains("optimizer.lr from 0.5 to 1.0")), "{lines:?}");
    assert!(lines[head + 1].contains(" 4.50 "), "{lines:?}");
    let same = place.ctl(&["diff", "c1", "c1", "--from", url, "--from-b", url, "--exit-code"]).await;
    assert_eq!(same.status.code(), Some(0));
    for (args, code, words) in [
        (&["diff", "c1", "none", "--from", url][..], 1, "no checkpoint none"),
        (&["diff", "c1", "c2", "--from", url, "--table", "x"], 1, "items, net.bias"),
        (&["diff", "c1", "--from", url], 2, "Usage"),
    ] {
        let output = place.ctl(args).await;
        assert_eq!(output.status.code(), Some(code));
        assert!(text(&output.stderr).contains(words), "{}", text(&output.stderr));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_is_exported_to_a_directory() {
    let place = place().await;
    let url = place.url.as_str();
    let there = |path: &str| place.home.path().join(path).is_file();
    let args = ["export", "c2", "--from", url, "--out", "model", "--format"];
    let done = json_of(&place.ctl(&[&args[..], &["safetensors", "--output", "json"]].concat()).await);
    assert_eq!(done["files"][0]["path"], "model/c2.safetensors");
    assert_eq!(
        done["tables"][0]["tensors"][1],
        json!({"name": "items.vectors", "dtype": "float32", "shape": [20, 2]})
    );
    assert_eq!(
        done["tables"][1]["tensors"][0],
        json!({"name": "net.bias", "dtype": "float32", "shape": [3]})
    );
    assert!(there("model/c2.safetensors"));
    let again = place.ctl(&[&args[..], &["safetensors"]].concat()).await;
    assert_eq!(again.status.code(), Some(1));
    assert!(text(&again.stderr).contains("exists already"), "{}", text(&again.stderr));
    let shown = place.ctl(&[&args[..], &["npz", "--table", "items"]].concat()).await;
    assert_eq!(shown.status.code(), Some(0), "{}", text(&shown.stderr));
    let shown = text(&shown.stdout);
    assert!(
        shown.contains("items.ids") && shown.contains("[20, 2]") && !shown.contains("net.bias"),
        "{shown}"
    );
    assert!(there("model/c2.npz"));
    if cfg!(feature = "parquet") {
        json_of(&place.ctl(&[&args[..], &["parquet", "--output", "json"]].concat()).await);
        assert!(there("model/items.parquet") && there("model/net.bias.parquet"));
    } else {
        assert_eq!(place.ctl(&[&args[..], &["parquet"]].concat()).await.status.code(), Some(2));
    }
    let parts = |path: &Path| {
        let entries = std::fs::read_dir(path).unwrap();
        entries.filter(|entry| entry.as_ref().unwrap().file_name().to_string_lossy().starts_with('.')).count()
    };
    assert_eq!(parts(&place.home.path().join("model")), 0, "nothing but what has its name");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_is_a_target_like_any_other() {
    let bucket = TestBucket::start();
    let (url, home) = (bucket.url("model"), TempDir::new().unwrap());
    let mut variables = bucket.environment();
    let target = Target::open_in(&url, TargetOptions::default(), &variables).unwrap();
    for number in 1..=3 {
        create(&target, &format!("c{number}"), 3_600_000 * number, 10 * number, 0.5).await;
    }
    let ctl = async |variables: &[(String, String)], args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_evershardctl"));
        command.arg("checkpoint").args(args).args(["--from", &url]).args(["--output", "json"]);
        command.envs(variables.iter().cloned()).stdin(Stdio::null()).current_dir(home.path());
        tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
    };
    let listed = json_of(&ctl(&variables, &["list"]).await);
    assert_eq!(listed["checkpoints"].as_array().unwrap().len(), 3, "{listed}");
    assert_eq!(json_of(&ctl(&variables, &["verify", "c2"]).await)["whole"], true);
    assert_eq!(json_of(&ctl(&variables, &["diff", "c1", "c2"]).await)["tables"][0]["added"], 10);
    json_of(&ctl(&variables, &["export", "c3", "--out", "model", "--format", "npz"]).await);
    assert!(home.path().join("model/c3.npz").is_file());
    let done = json_of(&ctl(&variables, &["prune", "--keep-last", "1", "--yes"]).await);
    assert_eq!((&done["removed"], bucket.names("model/files").len()), (&json!(["c2", "c1"]), 3));
    // Another secret than the server's.
    let wrong = "no+Secret/Of/Ours";
    variables.iter_mut().find(|(name, _)| name == "AWS_SECRET_ACCESS_KEY").unwrap().1 = wrong.into();
    let refused = ctl(&variables, &["list"]).await;
    let said = text(&refused.stderr) + &text(&refused.stdout);
    assert_eq!(refused.status.code(), Some(3), "{said}");
    assert!(said.contains("s3://models/model") && said.contains("403"), "{said}");
    assert!(!said.contains(wrong) && bucket.secrets().iter().all(|secret| !said.contains(secret)), "{said}");
}
