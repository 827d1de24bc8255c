//! Rules for the repository that the compiler does not check: what every file begins with, what no file may contain.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use cargo_metadata::{Metadata, MetadataCommand};
use evershard_formats::golden::repository;

/// Crates that only one room may name.
const ONLY: [(&str, &str); 3] =
    [("rocksdb", "evershard-storage"), ("openraft", "evershard-raft"), ("pyo3", "evershard-python")];
/// Lines of a file, tests at its end not counted.
const LINES_MAX: usize = 500;

fn metadata() -> Metadata {
    MetadataCommand::new()
        .no_deps()
        .other_options(vec!["--offline".to_owned()])
        .exec()
        .expect("cargo metadata")
}

/// Every file that git keeps, or would.
fn tracked() -> Vec<PathBuf> {
    let output = Command::new("git")
        .args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        .current_dir(repository())
        .output()
        .expect("git ls-files");
    assert!(output.status.success(), "git ls-files failed: {}", String::from_utf8_lossy(&output.stderr));
    let names = String::from_utf8(output.stdout).expect("names are UTF-8");
    let mut files: Vec<PathBuf> =
        names.split('\0').filter(|name| !name.is_empty()).map(PathBuf::from).collect();
    // Removed, but not committed yet.
    files.retain(|file| repository().join(file).is_file());
    files.sort();
    files.dedup();
    files
}

fn read(file: &Path) -> Option<String> {
    // Pictures are not text.
    String::from_utf8(std::fs::read(repository().join(file)).expect("a tracked file is readable")).ok()
}

fn with_extension<'a>(files: &'a [PathBuf], extension: &str) -> impl Iterator<Item = &'a PathBuf> {
    files.iter().filter(move |file| file.extension().is_some_and(|found| found == extension))
}

fn assert_none(problems: Vec<String>, rule: &str) {
    assert!(problems.is_empty(), "{rule}:\n  {}", problems.join("\n  "));
}

/// The packages and features that `cargo tree` selects with these arguments.
fn tree(arguments: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(
            "tree --locked --offline --prefix=none --format={p}[{f}]".split(' ').chain(arguments.split(' ')),
        )
        .current_dir(repository())
        .output()
        .expect("cargo tree");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let lines = String::from_utf8_lossy(&output.stdout);
    lines.lines().filter(|line| !line.is_empty()).map(|line| line.replace(" (*)", "")).collect()
}

/// The client installs without a C++ compiler, and an edit of the server does not recompile the cluster tests.
#[test]
fn clients_and_cluster_tests_do_not_link_the_server() {
    let clients = tree("-e normal -p evershard-python -p evershardctl -p evershard-chaos -p evershard-bench");
    let storage = clients.iter().filter(|line| line.starts_with("evershard-storage "));
    let server = format!("({}", repository().join("src").display());
    let of_tests = tree("-p evershard-tests");
    let linked = of_tests.iter().filter(|line| line.contains(&server));
    assert!(of_tests.iter().any(|line| line.starts_with("evershard-client ")), "{of_tests:?}");
    assert_none(storage.chain(linked).cloned().collect(), "unwanted dependencies");
}

/// Otherwise `make one` compiles the dependencies a second time.
#[test]
fn one_package_is_tested_with_the_features_of_the_workspace() {
    let (all, one) = (tree("--workspace -F failpoints"), tree("-p evershard-features -F failpoints"));
    assert!(one.len() > 100, "{one:?}");
    assert_none(one.difference(&all).cloned().collect(), "tests/kit/features lacks what adds features to");
}

/// The first name of each path that follows `crate::` in the code before the tests.
fn named_from_crate(text: &str) -> BTreeSet<String> {
    let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
    let code = lines.filter(|line| !line.trim_start().starts_with("//")).collect::<String>();
    let first =
        |path: &str| path.trim().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect::<String>();
    let paths = code.split("crate::").skip(1).flat_map(|rest| match rest.strip_prefix('{') {
        Some(list) => list.split(';').next().unwrap_or_default().split(',').collect(),
        None => vec![rest],
    });
    paths.map(first).collect()
}

/// Cargo forbids cycles between crates, but not between the modules of one.
#[test]
fn large_crates_have_no_import_cycle() {
    for source in ["tools/client/src", "src/api", "src/control", "src/node", "src/shard"] {
        assert_no_import_cycle(Path::new(source));
    }
}

fn assert_no_import_cycle(source: &Path) {
    let lib = read(&source.join("lib.rs")).expect("text");
    let exports = lib.split("pub use ").skip(1).filter_map(|rest| rest.split(';').next()?.split_once("::"));
    let homes: BTreeMap<&str, &str> = exports
        .flat_map(|(module, names)| names.split(['{', '}', ',']).map(move |name| (name.trim(), module)))
        .collect();
    let mut imports: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for file in with_extension(&tracked(), "rs").filter(|file| !is_test(file)) {
        let Ok(path) = file.strip_prefix(source) else { continue };
        let module = path.with_extension("").iter().next().expect("a name").to_string_lossy().into_owned();
        let named = named_from_crate(&read(file).expect("text"));
        let modules = named.iter().map(|name| homes.get(name.as_str()).copied().unwrap_or(name));
        let others: Vec<String> = modules.filter(|other| *other != module).map(Into::into).collect();
        imports.entry(module).or_default().extend(others);
    }
    assert!(imports.values().flatten().any(|name| imports.contains_key(name)), "imports are found");
    // What remains after removing the modules that import nothing, again and again, is on or above a cycle.
    while let Some((leaf, _)) =
        imports.iter().find(|(_, named)| named.iter().all(|name| !imports.contains_key(name)))
    {
        imports.remove(&leaf.clone());
    }
    assert_none(
        imports.iter().map(|(module, named)| format!("{module} -> {named:?}")).collect(),
        "import cycles",
    );
}

#[test]
fn each_engine_is_named_by_one_room_only() {
    let mut problems = Vec::new();
    for package in &metadata().packages {
        for (engine, room) in ONLY {
            if package.name.as_str() != room
                && package.dependencies.iter().any(|dependency| dependency.name == engine)
            {
                problems.push(format!("{} names {engine}, which belongs to {room}", package.name));
            }
        }
    }
    assert_none(problems, "walls broken");
}

#[test]
fn every_rust_file_says_what_it_is_for() {
    let files = tracked();
    let silent = with_extension(&files, "rs").filter(|file| {
        let text = read(file).unwrap_or_default();
        !text.starts_with("//!")
    });
    assert_none(silent.map(|file| file.display().to_string()).collect(), "files that do not begin with //!");
}

#[test]
fn files_stay_small() {
    let files = tracked();
    let mut problems = Vec::new();
    for file in with_extension(&files, "rs").filter(|file| !is_test(file)) {
        let text = read(file).unwrap_or_default();
        // Tests at the end of a file do not count: they may be as many as they are.
        let production = text.split("\n#[cfg(test)]\nmod ").next().unwrap_or(&text);
        let lines = production.lines().count();
        if lines > LINES_MAX {
            problems.push(format!("{}: {lines} lines", file.display()));
        }
    }
    assert_none(problems, "files over 500 lines: give the parts rooms of their own");
}

fn is_test(file: &Path) -> bool {
    file.components().any(|part| part.as_os_str() == "tests") || file.ends_with("tests.rs")
}

#[test]
fn nothing_is_left_unfinished() {
    // Put together here, so that this file does not find itself.
    let marks = [
        ["FIX", "ME"].concat(),
        ["XX", "X"].concat(),
        ["todo", "!("].concat(),
        ["unimple", "mented!("].concat(),
    ];
    let files = tracked();
    let mut problems = Vec::new();
    for file in files.iter().filter(|file| is_source(file)) {
        for (number, line) in read(file).unwrap_or_default().lines().enumerate() {
            for mark in marks.iter().filter(|mark| line.contains(mark.as_str())) {
                problems.push(format!("{}:{}: {mark}", file.display(), number + 1));
            }
        }
    }
    assert_none(problems, "marks of unfinished work");
}

/// Apply gives the same on every replica and at every time: the rooms that it is made of know no clock,
/// no randomness, and no function whose last bit depends on the platform.
#[test]
fn what_applies_entries_is_deterministic() {
    const ROOMS: [&str; 4] = ["src/shard/apply", "src/model", "src/meta", "common/schema"];
    const BANNED: [&str; 12] = [
        "Instant",
        "SystemTime",
        "rand::",
        "RandomState",
        ".powf(",
        ".powi(",
        ".exp(",
        ".ln(",
        ".sin(",
        ".cos(",
        ".mul_add(",
        "thread",
    ];
    let files = tracked();
    let mut problems = Vec::new();
    let in_rooms = |file: &&PathBuf| ROOMS.iter().any(|room| file.starts_with(room)) && !is_test(file);
    for file in with_extension(&files, "rs").filter(in_rooms) {
        let text = read(file).unwrap_or_default();
        let production = text.split("\n#[cfg(test)]\nmod ").next().unwrap_or(&text);
        for (number, line) in production.lines().enumerate() {
            let code = line.split("//").next().unwrap_or(line);
            for banned in BANNED.iter().filter(|banned| code.contains(**banned)) {
                problems.push(format!("{}:{}: {banned}", file.display(), number + 1));
            }
        }
    }
    assert_none(problems, "what replicas may disagree on");
}

/// Known bugs that can be switched on: each is in the code, and in the script that shows which test catches it.
#[test]
fn every_mutant_is_in_the_code_and_the_script() {
    let files = tracked();
    let list = Path::new("common/mutants/src/lib.rs");
    let mut asked = BTreeSet::new();
    for file in with_extension(&files, "rs").filter(|file| *file != list && !is_test(file)) {
        let text = read(file).unwrap_or_default();
        // `Mutant::NoDedup.is_on()`
        let before = text.split(".is_on()").filter_map(|piece| piece.rsplit_once("Mutant::"));
        let variants = before.map(|(_, variant)| variant);
        asked.extend(variants.filter(|v| v.chars().all(char::is_alphanumeric)).map(str::to_owned));
    }
    // `("no-dedup", Mutant::NoDedup),`
    let names: BTreeMap<String, String> = read(list)
        .unwrap_or_default()
        .lines()
        .filter_map(|line| line.trim().strip_prefix("(\"")?.strip_suffix("),")?.split_once("\", Mutant::"))
        .map(|(name, variant)| (variant.to_owned(), name.to_owned()))
        .collect();
    let chosen: BTreeSet<String> = names.keys().cloned().collect();
    assert_eq!(asked, chosen, "what the code asks for, and what can be chosen");
    assert!(names.len() > 10, "{names:?}");
    let script = read(Path::new("scripts/mutants.sh")).unwrap_or_default();
    for name in names.values() {
        assert!(
            script.lines().any(|line| line.starts_with(&format!("{name} "))),
            "not in the script: {name}"
        );
    }
}

/// A release is built with default features, which must not reach a mutant or a failpoint.
#[test]
fn only_the_feature_failpoints_enables_failpoints() {
    let mut problems = Vec::new();
    for package in &metadata().packages {
        let features = package.features.iter().filter(|(name, _)| *name != "failpoints");
        let dependencies = package.dependencies.iter().map(|one| (&one.name, &one.features));
        for (name, enabled) in features.chain(dependencies) {
            if enabled.iter().any(|feature| feature.ends_with("failpoints")) {
                problems.push(format!("{}: {name}", package.name));
            }
        }
    }
    assert_none(problems, "features and dependencies that enable failpoints");
}

/// Running code serves only the previous release's cluster version and later ones.
#[test]
fn older_cluster_versions_are_only_in_readers_of_stored_data() {
    const READERS: [&str; 5] =
        ["proto/src/cluster_version.rs", "src/meta", "common/schema", "checkpoint", file!()];
    let files = tracked();
    let mut problems = Vec::new();
    for file in with_extension(&files, "rs") {
        if READERS.iter().any(|reader| file.starts_with(reader)) {
            continue;
        }
        let text = read(file).unwrap_or_default();
        let is_served = |name: &str| {
            let served = ["MIN", "MAX", "RESIDENT_ROWS", "HISTORIES", "TEXT_KEY", "RELEASES", "SUMMARIES"];
            served.iter().any(|served| name.starts_with(served))
        };
        let names_one = text.split("CLUSTER_VERSION_").skip(1).any(|name| !is_served(name));
        let compares_one = text.split("cluster_version ").skip(1).any(|rest| {
            let operand = rest.trim_start_matches(['<', '>', '=']);
            rest.starts_with(['<', '>']) && operand.trim_start().starts_with(|c: char| c.is_ascii_digit())
        });
        if names_one || compares_one {
            problems.push(file.display().to_string());
        }
    }
    assert_none(problems, "files that test for an older cluster version");
}

/// The rows of the fault matrix are those of its document, and their tests are there under their names.
#[test]
fn every_row_of_the_fault_matrix_has_its_tests() {
    let document = read(Path::new("docs/internals/fault-matrix.md")).unwrap_or_default();
    let number = |line: &str| line.strip_prefix("| ")?.split(' ').next()?.parse::<u32>().ok();
    let told: BTreeSet<u32> = document.lines().filter_map(number).collect();
    let files = tracked();
    let sources: Vec<(String, String)> = with_extension(&files, "rs")
        .map(|file| (file.display().to_string(), read(file).unwrap_or_default()))
        .collect();
    let list = read(Path::new("tests/fault-matrix.txt")).unwrap_or_default();
    let (mut tested, mut problems) = (BTreeSet::new(), Vec::new());
    for line in list.lines().filter(|line| !line.starts_with('#')) {
        let [row, binary, test] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            panic!("not a row, a binary and a test: {line}")
        };
        tested.insert(row.parse::<u32>().expect("a row's number"));
        let (module, name) = test.rsplit_once("::").unwrap_or(("", test));
        let module = module.rsplit("::").find(|module| *module != "tests").unwrap_or_default();
        // In another binary `make chaos` would not find it, and run the rest of the row.
        let place =
            binary.split_once("::").map_or("src/".to_owned(), |(_, target)| format!("tests/{target}"));
        let is_there = |(file, text): &(String, String)| {
            let is_named = || match name.strip_suffix('*') {
                Some(beginning) => text.contains(&format!("fn {beginning}")),
                // Some are made by a macro that takes their names.
                None => text.contains(&format!("fn {name}(")) || text.contains(&format!(" {name}: ")),
            };
            file.contains(&place) && file.contains(module) && is_named()
        };
        if !sources.iter().any(is_there) {
            problems.push(line.to_owned());
        }
    }
    assert_eq!(told, tested, "rows of docs/internals/fault-matrix.md, and of tests/fault-matrix.txt");
    assert_none(problems, "tests of the fault matrix that are not there");
}

fn is_source(file: &Path) -> bool {
    file.extension().and_then(|extension| extension.to_str()).is_some_and(|extension| {
        matches!(extension, "rs" | "py" | "pyi" | "sh" | "toml" | "proto" | "md" | "yml" | "yaml")
    })
}

#[test]
fn no_file_knows_the_machine_it_was_written_on() {
    let places = [
        ["/ro", "ot/"].concat(),
        ["/wo", "rk/"].concat(),
        ["/ho", "me/"].concat(),
        ["crates", ".io"].concat(),
        ["pypi", ".org"].concat(),
        ["pythonhosted", ".org"].concat(),
        ["deb.deb", "ian.org"].concat(),
        ["docs", ".rs"].concat(),
    ];
    let files = tracked();
    let mut problems = Vec::new();
    // Cargo writes the index it used into the lock file; that is its format.
    for file in files.iter().filter(|file| !file.ends_with("Cargo.lock") && !file.ends_with("LICENSE")) {
        let Some(text) = read(file) else { continue };
        for (number, line) in text.lines().enumerate() {
            for place in places.iter().filter(|place| line.contains(place.as_str())) {
                problems.push(format!("{}:{}: {place}", file.display(), number + 1));
            }
        }
    }
    assert_none(problems, "places of one machine, or hosts of registries");
}

#[test]
fn paths_named_in_the_docs_exist() {
    let files = tracked();
    let mut problems = Vec::new();
    for file in with_extension(&files, "md") {
        let text = read(file).unwrap_or_default();
        for named in named_paths(&text) {
            let from_root = repository().join(&named);
            let from_file = repository().join(file).parent().expect("a file has a folder").join(&named);
            if !from_root.exists() && !from_file.exists() {
                problems.push(format!("{}: {named}", file.display()));
            }
        }
    }
    assert_none(problems, "paths in the docs that lead nowhere");
}

/// What a document names as a file of ours: in backquotes or as a link, with a folder and an extension we use.
fn named_paths(text: &str) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    let quoted = text.split('`').skip(1).step_by(2);
    let linked = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    for candidate in quoted.chain(linked) {
        let candidate = candidate.split(['#', ':']).next().unwrap_or_default().trim_start_matches("./");
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '/' | '.' | '_' | '-');
        let in_house = [
            "src/",
            "proto/",
            "storage/",
            "raft/",
            "common/",
            "tools/",
            "python/",
            "tests/",
            "docs/",
            "scripts/",
            "examples/",
        ]
        .iter()
        .any(|room| candidate.starts_with(room));
        let is_file = Path::new(candidate).extension().is_some_and(|e| e != "png" && e != "json");
        if in_house && is_file && candidate.chars().all(plain) {
            paths.insert(candidate.to_owned());
        }
    }
    paths
}

#[test]
fn the_path_reader_reads_what_documents_write() {
    let text = "see `src/server/dev/mod.rs`, [the plan](docs/plan.md#part), `cargo test`, `src/{a,b}.rs`, `demo/report.json`";
    let expected: BTreeSet<String> = ["src/server/dev/mod.rs", "docs/plan.md"].map(str::to_owned).into();
    assert_eq!(named_paths(text), expected);
}

#[test]
fn the_licence_is_there() {
    let text = read(Path::new("LICENSE")).expect("LICENSE is text");
    assert!(text.contains("Apache License") && text.contains("Version 2.0"));
}

/// `scripts/rustc.sh` overrides the profile's settings for both.
#[test]
fn the_test_build_checks_assertions_and_overflow() {
    use std::hint::black_box;
    use std::panic::catch_unwind;

    assert!(catch_unwind(|| debug_assert!(black_box(false))).is_err());
    assert!(catch_unwind(|| black_box(u8::MAX) + 1).is_err());
}
