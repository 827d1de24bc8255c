//! What the names of files say: their kind, their order, and whether they are parts of one series.

use std::collections::HashSet;
use std::path::Path;

/// A number after one of these words counts versions of the whole table.
const VERSIONS: &[&str] = &[
    "epoch",
    "epochs",
    "ep",
    "e",
    "step",
    "steps",
    "iter",
    "iteration",
    "it",
    "checkpoint",
    "ckpt",
    "snapshot",
    "v",
    "ver",
    "version",
    "rev",
    "run",
    "exp",
    "trial",
    "seed",
    "fold",
    "layer",
    "best",
    "last",
    "final",
    "copy",
    "backup",
    "fp",
    "bf",
    "float",
    "int",
    "loss",
    "acc",
    "lr",
];
/// A number after one of these words counts parts.
const PARTS: &[&str] =
    &["part", "partition", "shard", "chunk", "split", "batch", "block", "bucket", "rank", "worker"];

pub(crate) fn has_extension(path: &Path, among: &[&str]) -> bool {
    path.extension().is_some_and(|own| among.iter().any(|known| own.eq_ignore_ascii_case(known)))
}

pub(crate) fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Sorts `part-2` before `part-10`.
pub(crate) fn natural_order(path: &Path) -> Vec<(usize, Vec<u8>)> {
    let runs = path.as_os_str().as_encoded_bytes().chunk_by(|a, b| a.is_ascii_digit() && b.is_ascii_digit());
    runs.map(|run| (run.len(), run.to_vec())).collect()
}

/// What precedes the number in a name such as `part-3.c000`.
pub(crate) fn prefix(path: &Path) -> Option<String> {
    let name = name_of(path);
    name.split_once(|c: char| c.is_ascii_digit()).map(|(prefix, _)| prefix.to_owned())
}

/// How firmly the names of files say that they are parts of one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Series {
    /// Unrelated names, or versions such as `epoch_1` and `epoch_2`.
    None,
    /// They differ by a date, so they may be increments or snapshots.
    Dated,
    /// They differ by a number.
    Numbered,
    /// They differ by a number that is called a part, a shard or the like.
    Declared,
}

/// A number in a path, with the word before it.
struct Number {
    word: String,
    digits: String,
    is_folder: bool,
}

/// The text of a path that all parts share, and its numbers.
fn split(path: &Path) -> (String, Vec<Number>) {
    let (mut shared, mut numbers, count) = (String::new(), Vec::new(), path.iter().count());
    for (at, name) in path.iter().enumerate() {
        let (name, is_folder) = (name.to_string_lossy().to_lowercase(), at + 1 < count);
        let is_hash = |token: &str| token.len() >= 8 && token.bytes().all(|byte| byte.is_ascii_hexdigit());
        let first = name.split(['-', '_', '.']).next().unwrap_or_default();
        // A Hive partition, or a name that a writer made up.
        let column = name.split_once('=').filter(|_| is_folder).map(|(column, _)| column);
        if column.is_some() || (!is_folder && is_hash(first) && first.parse::<u64>().is_err()) {
            let word = column.filter(|column| VERSIONS.contains(column)).unwrap_or("part").into();
            numbers.push(Number { word, digits: name, is_folder });
            continue;
        }
        shared += name.split(|c: char| c.is_ascii_digit()).next().unwrap_or_default();
        let (mut word, mut rest) = (String::new(), name.as_str());
        while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
            let before = &rest[..start];
            let digits: String = rest[start..].chars().take_while(char::is_ascii_digit).collect();
            if let Some(last) = before.split(|c: char| !c.is_alphabetic()).rfind(|word| !word.is_empty()) {
                word = last.into();
            }
            rest = &rest[start + digits.len()..];
            // As in `items (1).npy`.
            let word = if before.ends_with('(') { "copy".into() } else { word.clone() };
            numbers.push(Number { word, digits, is_folder });
        }
    }
    (shared, numbers)
}

/// Judges two or more files by the first number in which their paths differ.
pub(crate) fn series(paths: &[&Path]) -> Series {
    let split: Vec<_> = paths.iter().map(|path| split(path)).collect();
    let (shared, first) = &split[0];
    let digits = |numbers: &[Number]| numbers.iter().map(|number| number.digits.clone()).collect::<Vec<_>>();
    let distinct: HashSet<_> = split.iter().map(|(_, numbers)| digits(numbers)).collect();
    let differs = |at: &usize| {
        split.iter().any(|(_, own)| own.get(*at).map(|own| &own.digits) != Some(&first[*at].digits))
    };
    let Some(at) = (0..first.len()).find(differs) else { return Series::None };
    let is_date = |number: &Number| {
        matches!(number.digits.len(), 4 | 6 | 8 | 14)
            && ["199", "200", "201", "202", "203"].iter().any(|start| number.digits.starts_with(start))
    };
    let Number { word, is_folder, .. } = &first[at];
    if distinct.len() < paths.len()
        || split.iter().any(|(own, _)| own != shared)
        || VERSIONS.contains(&word.as_str())
    {
        Series::None
    } else if PARTS.iter().any(|part| word.trim_end_matches('s').ends_with(part))
        || first.get(at + 1).is_some_and(|next| next.word == "of")
    {
        Series::Declared
    } else if split.iter().all(|(_, own)| {
        own.iter()
            .take(at + 1)
            .skip(at.saturating_sub(2))
            .any(|number| is_date(number) && number.word == *word && number.is_folder == *is_folder)
    }) {
        Series::Dated
    } else if *is_folder {
        Series::None
    } else {
        Series::Numbered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_tell_parts_from_versions() {
        for (expected, names) in [
            (Series::Declared, "part-0-9f1c-c000.parquet part-1-77aa-c000.parquet.gz"),
            (Series::Declared, "train-00000-of-00002.arrow train-00001-of-00002.arrow"),
            (Series::Declared, "day=a/0.parquet day=b/0.parquet"),
            (Series::Declared, "rank0/items.npy rank1/items.npy"),
            (Series::Declared, "ab12cd34ef-0.parquet 9912cd34ef-0.parquet"),
            (Series::Numbered, "v2/items_2.npy v2/items_10.npy"),
            (Series::Dated, "items_2024-01-01.npy items_2024-01-02.npy"),
            (Series::None, "best.pt last.pt"),
            (Series::None, "model.safetensors model.fp16.safetensors"),
            (Series::None, "model.fp16.safetensors model.fp32.safetensors"),
            (Series::None, "epoch=1-step=10.ckpt epoch=2-step=20.ckpt"),
            (Series::None, "checkpoint-500/model.pt checkpoint-1000/model.pt"),
            (Series::None, "part-0.csv old/part-0.csv"),
            (Series::None, "part-0.csv part-0.parquet part-1.csv"),
            (Series::None, "0/items.npy 1/items.npy"),
        ] {
            assert_eq!(series(&names.split(' ').map(Path::new).collect::<Vec<_>>()), expected, "{names}");
        }
    }
}
