//! The whole program on data directories as a node leaves them: whole, damaged one by one, set aside, and with the node still running.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use evershard_proto::key::key_of;
use evershard_proto::push_body::{Encoding, Operation, PushBodyBuilder};
use evershard_storage::disk::RealDisk;
use evershard_storage::durable_file;
use evershard_storage::log::{Driver, Entry, GroupLog, Log, LogOptions};
use evershard_storage::rocks::{
    FlushedState, Position, ReplicaIdentity, ReplicaStore, RocksOptions, RocksShared,
};
use evershard_storage::table::RowHeader;
use serde_json::{Value, json};
use tempfile::TempDir;

const ITEMS: u32 = 9;
/// The table `items` of dim 2, with number 9, as a shard's metadata has it.
const SMALL_STATE: &[u8] = include_bytes!("../../../tests/golden/small-state-2.bin");
const META_STATE: &[u8] = include_bytes!("../../../tests/golden/meta-state-1.bin");

struct Node {
    _home: TempDir,
    data: PathBuf,
}

fn entry(index: u64, payload: Bytes) -> Entry {
    Entry { index, term: 1, leader: 11, kind: 1, time_ms: 1000 + index, payload }
}

fn push(seq: u64, id: u64) -> Bytes {
    let mut body = PushBodyBuilder::new(64);
    body.section(ITEMS, Operation::Gradient, Encoding::F32, 2, None, &[key_of(ITEMS, id)]).fill(1);
    body.finish(7, seq, 0)
}

fn append(log: &GroupLog, entries: Vec<Entry>) {
    log.append(entries, Box::new(|done| done.unwrap()));
}

/// A shard's replica 11 with five pushes in its log, three of them flushed, and the meta group's replica 10.
fn node() -> Node {
    let home = TempDir::new().unwrap();
    let data = home.path().join("data");
    fs::create_dir(&data).unwrap();
    let replica = |group: u64, shard: u32, replica: u64| json!({ "group": group, "shard": shard, "replica": replica, "range_start": 0, "range_end": u64::MAX, "started": true });
    let replicas = [replica(0, u32::MAX, 10), replica(1, 0, 11)];
    let identity = json!({ "cluster_id": "c", "node": 1, "replicas": replicas }).to_string();
    durable_file::write(&data.join("identity"), *b"EVIDENTY", 1, identity.as_bytes()).unwrap();

    let log = open_log(&data);
    let (meta, shard) = (log.group(0, 10).unwrap(), log.group(1, 11).unwrap());
    append(&meta, (0..=3).map(|index| Entry { kind: 0, ..entry(index, Bytes::new()) }).collect());
    append(&shard, (1..=5).map(|index| entry(index, push(index, 40 + index % 2))).collect());
    log.close().unwrap();

    let meta = data.join("replicas/0-10");
    fs::create_dir_all(&meta).unwrap();
    durable_file::write(&meta.join("meta-state"), *b"EVMETAST", 1, META_STATE).unwrap();
    let rocks = RocksShared::new(RocksOptions::default()).unwrap();
    let owner = ReplicaIdentity { cluster: "c".into(), node: 1, group: 1, shard: 0, replica: 11 };
    let store = ReplicaStore::create(&data.join("replicas/1-11"), &owner, &rocks).unwrap();
    let mut run = store.begin_run().unwrap();
    let mut rows = [(40, 2), (41, 3)].map(|(id, version)| (key_of(ITEMS, id), version));
    rows.sort_unstable();
    for (key, version) in rows {
        run.put(ITEMS, key, RowHeader { version, steps: 1, flags: 0 }, &[1234.5, -2.0, 0.25]).unwrap();
    }
    let state = FlushedState {
        replay_from: Some(Position { term: 1, leader: 11, index: 3 }),
        complete_at: 3,
        membership: Bytes::new(),
        small_state: Bytes::from_static(SMALL_STATE),
    };
    store.commit(run, 3, state).unwrap();
    Node { _home: home, data }
}

fn open_log(data: &Path) -> Log {
    Log::open(LogOptions::new(data.join("log")), Arc::new(RealDisk), Driver::Inline).unwrap().0
}

impl Node {
    fn doctor(&self, args: &[&str]) -> Output {
        let place = args.iter().map(|arg| arg.replace("DIR", self.data.to_str().unwrap()));
        Command::new(env!("CARGO_BIN_EXE_evershard-doctor")).args(place).output().unwrap()
    }

    fn json(&self, args: &[&str]) -> Value {
        let output = self.doctor(&[args, &["--output", "json"]].concat());
        serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {}", text(&output)))
    }

    /// What a check says that is neither fine nor a note.
    fn damage(&self) -> Vec<(String, String)> {
        let found = self.json(&["check", "DIR"]);
        let findings = found["findings"].as_array().unwrap();
        let bad =
            findings.iter().filter(|finding| finding["verdict"] != "ok" && finding["verdict"] != "note");
        let of = |finding: &Value, field: &str| finding[field].as_str().unwrap().to_owned();
        let bad: Vec<_> = bad.map(|finding| (of(finding, "what"), of(finding, "finding"))).collect();
        assert_eq!(found["whole"], bad.is_empty());
        let code = self.doctor(&["check", "DIR"]).status.code();
        assert_eq!(code, Some(i32::from(!bad.is_empty())));
        bad
    }

    /// Flips a bit of the first place in any file below `folder` that holds these bytes.
    fn flip(&self, folder: &str, bytes: &[u8]) {
        for (path, (mut found, _)) in files(&self.data.join(folder)) {
            if let Some(at) = found.windows(bytes.len()).position(|window| window == bytes) {
                found[at] ^= 1;
                return fs::write(path, found).unwrap();
            }
        }
        panic!("nothing like that below {folder}");
    }
}

fn text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

fn files(directory: &Path) -> BTreeMap<PathBuf, (Vec<u8>, SystemTime)> {
    let mut found = BTreeMap::new();
    for file in fs::read_dir(directory).unwrap() {
        let path = file.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(
                path.clone(),
                (fs::read(&path).unwrap(), path.metadata().unwrap().modified().unwrap()),
            );
        }
    }
    found
}

#[test]
fn a_whole_directory_is_whole_and_stays_as_it_is() {
    let node = node();
    let before = files(&node.data);
    assert_eq!(node.damage(), []);
    let checked = text(&node.doctor(&["check", "DIR"]));
    for expected in ["node 1 of cluster c, 2 replicas", "2 groups have all they need", "2 rows of 1 tables"] {
        assert!(checked.contains(expected), "{checked}");
    }
    for command in [&["replicas", "DIR"][..], &["log", "groups", "DIR"], &["log", "dump", "DIR"]] {
        let shown = node.doctor(command);
        assert_eq!(shown.status.code(), Some(0), "{}", text(&shown));
    }
    assert_eq!(files(&node.data), before);
}

#[test]
fn replicas_and_groups_say_how_far_they_reach() {
    let node = node();
    let replicas = node.json(&["replicas", "DIR"]);
    assert_eq!((&replicas["cluster"], &replicas["node"]), (&"c".into(), &1.into()));
    let [meta, shard] = &replicas["replicas"].as_array().unwrap()[..] else { panic!("{replicas}") };
    assert_eq!(
        (&meta["shard"], &meta["flushed"], &meta["state"]),
        (&Value::Null, &3.into(), &"ready".into())
    );
    let reach = ["flushed", "log_first", "log_last"].map(|field| shard[field].as_u64().unwrap());
    assert_eq!((reach, &shard["state"]), ([3, 1, 5], &"ready".into()));
    let groups = node.json(&["log", "groups", "DIR"]);
    assert_eq!((&groups["groups"][1]["last"], &groups["groups"][1]["problem"]), (&5.into(), &Value::Null));
}

#[test]
fn the_log_is_told_in_words() {
    let node = node();
    let dump = |args: &[&str]| {
        let output = node.doctor(&[&["log", "dump", "DIR", "--output", "json"], args].concat());
        let lines = String::from_utf8(output.stdout).unwrap();
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect::<Vec<Value>>()
    };
    let pushes = dump(&["--group", "1", "--entries"]);
    assert_eq!(pushes.len(), 5);
    assert_eq!((&pushes[0]["kind"], &pushes[0]["time_ms"]), (&"push".into(), &1001.into()));
    assert_eq!(pushes[0]["about"], "session 7 number 1: gradients of 1 rows of table 9 (f32)");
    let some = dump(&["--group", "1", "--from", "3", "--limit", "2", "--entries"]);
    assert_eq!([&some[0]["index"], &some[1]["index"]], [3, 4]);
    assert_eq!(some.len(), 2);
    let plain = text(&node.doctor(&["log", "dump", "DIR", "--group", "0"]));
    assert!(plain.contains("a leader has begun") && !plain.contains("push"), "{plain}");
}

#[test]
fn a_row_is_shown_with_what_the_log_still_does_to_it() {
    let node = node();
    for table in ["items", "9"] {
        let row = node.json(&["row", "get", "DIR", "--table", table, "41"]);
        assert_eq!((&row["table"], &row["number"]), (&"items".into(), &9.into()));
        let replica = &row["replicas"][0];
        assert_eq!((&replica["state"], &replica["version"]), (&"live".into(), &3.into()));
        assert_eq!((&replica["weights"], &replica["rest"]), (&json!([1234.5, -2.0]), &json!([0.25])));
        assert_eq!(replica["changes"], json!([{ "index": 5, "what": "gradients" }]));
    }
    let absent = node.json(&["row", "get", "DIR", "--table", "items", "-1"]);
    assert_eq!((&absent["id"], &absent["replicas"][0]["state"]), (&u64::MAX.into(), &"absent".into()));
    let unknown = node.doctor(&["row", "get", "DIR", "--table", "users", "1"]);
    assert_eq!(unknown.status.code(), Some(1));
    assert!(text(&unknown).contains("no table users here; there are: items (9)"), "{}", text(&unknown));
}

#[test]
fn a_node_that_runs_is_left_alone() {
    let node = node();
    let running = open_log(&node.data);
    for command in [&["check", "DIR"][..], &["replicas", "DIR"], &["row", "get", "DIR", "--table", "9", "1"]]
    {
        let refused = node.doctor(command);
        assert_eq!(refused.status.code(), Some(3), "{}", text(&refused));
        assert!(text(&refused).contains("a node runs in"), "{}", text(&refused));
    }
    drop(running);
    assert_eq!(node.doctor(&["check", "DIR"]).status.code(), Some(0));
}

#[test]
fn a_bad_entry_is_found_and_the_rest_can_be_read() {
    let node = node();
    node.flip("log", &push(4, 40));
    let damage = node.damage();
    assert!(
        damage.iter().any(|(what, why)| what == "log of group 1 replica 11" && why.contains("entry 4")),
        "{damage:?}"
    );
    let dumped = text(&node.doctor(&["log", "dump", "DIR", "--group", "1"]));
    assert!(dumped.contains("UNREADABLE") && dumped.contains("session 7 number 5"), "{dumped}");
    let groups = node.json(&["log", "groups", "DIR"]);
    assert!(groups["groups"][1]["problem"].as_str().unwrap().contains("entry 4"), "{groups}");
}

#[test]
fn a_bad_row_is_found() {
    let node = node();
    node.flip("replicas/1-11", &1234.5_f32.to_le_bytes());
    let damage = node.damage();
    assert_eq!(damage.len(), 1, "{damage:?}");
    assert!(damage[0].0.starts_with("replica 11 of group 1"), "{damage:?}");
}

#[test]
fn what_is_lost_or_does_not_fit_is_found() {
    type Harm = (&'static str, fn(&Path), &'static str);
    let harms: [Harm; 9] = [
        ("identity", |data| fs::write(data.join("identity"), "nonsense").unwrap(), "is corrupt"),
        ("identity", |data| fs::remove_file(data.join("identity")).unwrap(), "it is gone"),
        ("log", |data| fs::remove_dir_all(data.join("log")).unwrap(), "there is no log"),
        ("log", |data| fs::remove_file(data.join("log/floor")).unwrap(), "the floor file is missing"),
        ("replica 11", |data| fs::remove_dir_all(data.join("replicas/1-11")).unwrap(), "no replica here"),
        ("replica 10", |data| fs::write(data.join("replicas/0-10/meta-state"), "x").unwrap(), "is corrupt"),
        ("replica 10", |data| flip_the_version_of(&data.join("replicas/0-10/meta-state")), "is corrupt"),
        ("replica 10", lose_the_state, "its state ends nowhere and its log begins after entry 2"),
        ("replica 11", purge_beyond_the_rows, "its rows end at entry 3 and its log begins after entry 4"),
    ];
    for (what, harm, why) in harms {
        let node = node();
        harm(&node.data);
        let damage = node.damage();
        let is_told = damage.iter().any(|(found, told)| found.starts_with(what) && told.contains(why));
        assert!(is_told, "{what}, {why}: {damage:?}");
    }
}

fn lose_the_state(data: &Path) {
    fs::remove_file(data.join("replicas/0-10/meta-state")).unwrap();
    let log = open_log(data);
    let meta = log.group(0, 10).unwrap();
    meta.purge_through(meta.entry_id(2).unwrap(), Box::new(|done| done.unwrap()));
    log.close().unwrap();
}

fn purge_beyond_the_rows(data: &Path) {
    let log = open_log(data);
    let shard = log.group(1, 11).unwrap();
    shard.purge_through(shard.entry_id(4).unwrap(), Box::new(|done| done.unwrap()));
    log.close().unwrap();
}

#[test]
fn a_folder_that_is_no_data_directory_is_refused_and_the_right_one_named() {
    let node = node();
    let above = node.data.parent().unwrap();
    let output =
        Command::new(env!("CARGO_BIN_EXE_evershard-doctor")).arg("check").arg(above).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output).contains("did you mean") && text(&output).contains("/data"), "{}", text(&output));
    assert_eq!(node.doctor(&["check"]).status.code(), Some(2));
}

/// The files below a folder, by their places in it.
fn content(directory: &Path) -> BTreeMap<PathBuf, (Vec<u8>, SystemTime)> {
    let inner = |path: PathBuf| path.strip_prefix(directory).unwrap().to_owned();
    files(directory).into_iter().map(|(path, file)| (inner(path), file)).collect()
}

#[test]
fn what_keeps_a_node_from_starting_is_set_aside_whole() {
    type Harm = (fn(&Path), &'static str);
    let harms: [Harm; 5] = [
        (|data| fs::write(data.join("identity"), "nonsense").unwrap(), "identity is corrupt"),
        (flip_the_version, "is of version 17"),
        (|data| fs::remove_dir_all(data.join("log")).unwrap(), "node 1 of cluster c"),
        (|data| fs::remove_file(data.join("identity")).unwrap(), "has no identity"),
        (interrupt, "has no identity"),
    ];
    for (harm, told) in harms {
        let node = node();
        harm(&node.data);
        let before = content(&node.data);
        let asked = node.doctor(&["set-aside", "DIR"]);
        assert_eq!(asked.status.code(), Some(2), "{}", text(&asked));
        for expected in [told, "evershardctl status", "majority", "--yes"] {
            assert!(text(&asked).contains(expected), "{expected}: {}", text(&asked));
        }
        assert!(content(&node.data) == before, "{told}: changed without a yes");

        fs::write(node.data.join("notes.txt"), "an operator's").unwrap();
        let done = node.json(&["set-aside", "DIR", "--yes"]);
        let aside = Path::new(done["set_aside"].as_str().unwrap());
        assert!(aside.to_str().unwrap().contains("/data.damaged-"), "{done}");
        assert!(content(aside) == before, "{told}: not as it was");
        assert_eq!(done["left"], json!(["notes.txt"]));
        let left: Vec<_> = fs::read_dir(&node.data).unwrap().map(|file| file.unwrap().file_name()).collect();
        assert_eq!(left, ["notes.txt"]);
        let again = node.doctor(&["set-aside", "DIR", "--yes"]);
        assert_eq!(again.status.code(), Some(1), "{}", text(&again));
    }
}

/// As `set-aside` leaves it that was ended after its first step, where there was no identity.
fn interrupt(data: &Path) {
    fs::remove_file(data.join("identity")).unwrap();
    fs::remove_dir_all(data.join("log")).unwrap();
}

fn flip_the_version(data: &Path) {
    flip_the_version_of(&data.join("identity"));
}

fn flip_the_version_of(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    bytes[8] ^= 0x10;
    fs::write(file, bytes).unwrap();
}

#[test]
fn neither_a_running_nodes_data_nor_anothers_is_set_aside() {
    let node = node();
    let running = open_log(&node.data);
    let refused = node.doctor(&["set-aside", "DIR", "--yes"]);
    assert_eq!(refused.status.code(), Some(3), "{}", text(&refused));
    assert!(node.data.join("identity").is_file() && node.data.join("log").is_dir());
    drop(running);

    // As /var has them.
    let foreign = TempDir::new().unwrap();
    fs::create_dir_all(foreign.path().join("log/apt")).unwrap();
    fs::write(foreign.path().join("log/syslog"), "up").unwrap();
    fs::write(foreign.path().join("identity"), "a key").unwrap();
    let before = files(foreign.path());
    let args = ["set-aside", "--yes", foreign.path().to_str().unwrap()];
    let refused = node.doctor(&args);
    assert_eq!(refused.status.code(), Some(1), "{}", text(&refused));
    assert!(text(&refused).contains("not created by Evershard"), "{}", text(&refused));
    assert_eq!(files(foreign.path()), before);
}
