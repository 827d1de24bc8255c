//! Tables that were trained elsewhere: `evershardctl table import` on a real cluster. What was exported comes back to the bit, plain arrays have
//! their rows' numbers for ids, doing it again changes nothing, and what cannot be a table changes nothing either.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use evershard::{ScanOptions, definition};

use crate::support::binaries::ctl_binary;
use crate::support::checkpoint::Place;
use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options};

const DIM: usize = 5;

async fn ctl(cluster: &Cluster, directory: &Path, args: &[&str]) -> Output {
    let mut command = Command::new(ctl_binary());
    command.args(["--endpoints", &cluster.endpoints()]).args(args).current_dir(directory);
    tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

fn assert_done(output: &Output) {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// An npy file of f32.
fn npy(path: &Path, shape: &str, values: &[f32]) {
    let mut head = format!("{{'descr': '<f4', 'fortran_order': False, 'shape': {shape}, }}");
    head.push_str(&" ".repeat(117 - head.len()));
    head.push('\n');
    let values: Vec<u8> = values.iter().flat_map(|value| value.to_le_bytes()).collect();
    let bytes = [&b"\x93NUMPY\x01\x00\x76\x00"[..], head.as_bytes(), &values].concat();
    std::fs::write(path, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_exported_comes_back_to_the_bit() {
    let cluster = Cluster::start(Options { shards: 4, ..Options::default() }).await;
    let (place, trainer) = (Place::new(), Trainer::connect(&cluster.endpoints()).await);
    let home = place.home.path().to_owned();
    let items = trainer.adagrad("items", DIM).await;
    let ids: Vec<u64> = (0..100_000).map(|n| if n == 0 { u64::MAX } else { n * 3 }).collect();
    let gradients: Vec<f32> = (0..ids.len() * DIM).map(|n| (n % 977) as f32 * 0.37 - 100.0).collect();
    items.push(&ids, &gradients).await.unwrap();
    let expected = items.pull(&ids).await.unwrap();
    let weight = definition::dense("net.w", &[3000, 21], definition::sgd(1.0));
    let weight = trainer.client.create_tensor(weight).await.unwrap();
    let elements: Vec<f32> = (0..63_000).map(|n| n as f32).collect();
    weight.assign(&elements).await.unwrap();
    place.create(&cluster, 1, "a").await.unwrap();

    for format in ["safetensors", "npz", "parquet"] {
        let export = ["checkpoint", "export", "a", "--from", &place.url, "--out", "out", "--format", format];
        // Safetensors in several files: their index stands for them.
        let parts: &[&str] = if format == "safetensors" { &["--file-bytes", "1000000"] } else { &[] };
        assert_done(&ctl(&cluster, &home, &[&export[..], parts].concat()).await);
        let [rows_file, net_file] = match format {
            "parquet" => ["out/items.parquet".to_owned(), "out/net.w.parquet".to_owned()],
            "safetensors" => ["out/a.safetensors.index.json"; 2].map(str::to_owned),
            _ => [format!("out/a.{format}"), format!("out/a.{format}")],
        };
        let table = format!("items-{format}");
        let array: &[&str] = if format == "parquet" { &[] } else { &["--array", "items"] };
        let args = [&["table", "import", &rows_file, "--table", &table][..], array].concat();
        // Nobody said how it is trained.
        assert_eq!(ctl(&cluster, &home, &args).await.status.code(), Some(2));
        let create = [&args[..], &["--optimizer", "adagrad", "--lr", "0.5"]].concat();
        assert_done(&ctl(&cluster, &home, &create).await);
        let copy = trainer.table(&table).await;
        assert!(copy.pull(&ids).await.unwrap() == expected, "broken promise: {format}");
        // Trained on, and imported again: with and without the words that created it.
        copy.push(&ids[..9], &gradients[..9 * DIM]).await.unwrap();
        for again in [&args, &create] {
            assert_done(&ctl(&cluster, &home, &[&again[..], &["--yes"]].concat()).await);
        }
        assert!(copy.pull(&ids).await.unwrap() == expected, "broken promise: {format}, again");
        assert_eq!(copy.table.size(ScanOptions::default()).await.unwrap(), ids.len() as u64);

        let table = format!("net-{format}");
        let array: &[&str] = if format == "parquet" { &[] } else { &["--array", "net.w"] };
        let new = ["--dense", "--optimizer", "adam"];
        let args = [&["table", "import", &net_file, "--table", &table][..], array, &new].concat();
        assert_done(&ctl(&cluster, &home, &args).await);
        let copy = trainer.client.tensor(&table).await.unwrap();
        assert_eq!(copy.shape(), [3000, 21]);
        assert!(copy.pull_vec().await.unwrap() == elements, "broken promise: {format}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_be_a_table_changes_nothing() {
    let cluster = Cluster::start(Options { shards: 2, ..Options::default() }).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let home = tempfile::tempdir().unwrap();
    let file = |name: &str| -> PathBuf { home.path().join(name) };
    let mut values: Vec<f32> = (0..300_000 * DIM).map(|n| n as f32).collect();
    npy(&file("good.npy"), "(300000, 5)", &values);
    *values.last_mut().unwrap() = f32::NAN;
    npy(&file("nan.npy"), "(300000, 5)", &values);
    npy(&file("narrow.npy"), "(2, 3)", &[1.0; 6]);
    let create = ["--table", "items", "--optimizer", "sgd"];
    let import = |name: &'static str| [&["table", "import", name][..], &create].concat();
    let refused = ctl(&cluster, home.path(), &import("nan.npy")).await;
    let error = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.status.code(), Some(1), "{error}");
    assert!(error.contains("row 299999 (id 299999) has NaN in column 4"), "{error}");
    assert!(trainer.client.table("items").await.is_err(), "there is no table");

    assert_done(&ctl(&cluster, home.path(), &import("good.npy")).await);
    let items = trainer.table("items").await;
    assert_eq!(items.pull(&[0, 299_999]).await.unwrap()[4..6], [4.0, 1_499_995.0]);
    for (name, what) in
        [("narrow.npy", "rows of 5 values"), ("nan.npy", "NaN"), ("none.npy", "cannot open none.npy")]
    {
        let refused =
            ctl(&cluster, home.path(), &["table", "import", name, "--table", "items", "--yes"]).await;
        let error = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert!(refused.status.code() == Some(1) && error.contains(what), "{error}");
    }
    assert_eq!(items.table.size(ScanOptions::default()).await.unwrap(), 300_000);
}
