"""The check of the tiers finds a test that no tier runs, and lint finds the crates that were built without it."""

import dataclasses
import os
import subprocess

import pytest
import tiers

LISTS = tiers.Tiers(
    core_packages=["model"],
    core_python=["test_a.py", "test_b.py::test_one"],
    long_rust=["cluster slow::*"],
    long_python=["test_a.py::test_matrix[large]"],
    samples=["test_b.py::test_renamed[2]"],
    not_tests=["cluster child"],
    elsewhere={"test-other": ["tests/other/check_*.py"]},
)


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize(
    ("test", "tier"),
    [
        ("test_a.py::test_matrix[small]", "core"),
        ("test_a.py::test_matrix[large]", "long"),
        ("test_b.py::test_one[1]", "core"),
        ("test_b.py::test_one_more", "gate"),
        ("test_b.py::test_renamed[1]", "long"),
        ("test_b.py::test_renamed[2]", "gate"),
        ("test_b.py::test_renamed_too[1]", "gate"),
        ("test_c.py::test_one", "gate"),
    ],
)
def test_an_entry_names_whole_functions_and_cases(test, tier):
    assert LISTS.of_python(test) == tier


def test_a_sample_that_is_no_case_of_its_function_is_found():
    assert LISTS.missing_samples(["test_b.py::test_renamed[1]"]) == ["test_b.py::test_renamed[2]"]
    assert LISTS.missing_samples(["test_b.py::test_renamed[2]"]) == LISTS.missing_samples([]) == []


def test_a_rust_test_is_in_exactly_one_tier():
    every = {"model unit", "cluster slow::one", "cluster ignored", "cluster child"}
    selected = {"core": {"model unit"}, "gate": {"model unit"}, "long": {"cluster slow::one"}}
    stale = dataclasses.replace(LISTS, long_rust=["cluster renamed"])
    assert list(tiers.rust_problems(stale, every, selected)) == [
        "cluster ignored is in no tier",
        "model unit is in core and gate",
        "no test is named cluster renamed",
    ]


def test_the_gate_has_the_mutants_and_the_rows(tmp_path):
    mutants = 'MUTANTS="\\\nfirst cluster a::one\nsecond cluster a::two"\n'
    matrix = "# Rows\n1 cluster a::*\n2 cluster b::slow\n3 * fuzz_*\n"
    write(tmp_path, {"scripts/mutants.sh": mutants, "tests/fault-matrix.txt": matrix})
    assert list(tiers.gate_problems({"cluster a::one", "model tests::fuzz_rows"}, tmp_path)) == [
        "the gate lacks the test of the mutant second: cluster a::two",
        "the gate has no test of row 2 of the fault matrix",
    ]


def test_a_python_file_that_nothing_runs_is_found(tmp_path):
    files = {
        "python/tests/test_a.py": "def test_matrix(): pass",
        "python/tests/test_b.py": "def test_renamed(): pass",
        "python/tests/helper.py": "def help(): pass",
        "tests/other/check_one.py": "def test_one(): pass",
        "tests/other/forgotten.py": "def test_one(): pass",
    }
    write(tmp_path, {**files, ".github/workflows/ci.yml": "run: make test-other-thing"})
    assert list(tiers.python_problems(LISTS, files, tmp_path)) == [
        "the workflow does not run `make test-other`",
        "tests/other/forgotten.py has tests, but is in no tier",
        "no test is named test_b.py::test_one",
    ]


def test_a_build_without_clippy_leaves_its_crates_to_lint(tmp_path):
    write(tmp_path, {"main.rs": "", "clippy-driver": '#!/bin/sh\necho clippy "$@"\n'})
    (tmp_path / "clippy-driver").chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.defpath}", "CARGO_TARGET_DIR": str(tmp_path)}
    env.update(CARGO_PKG_NAME="evershard", CARGO_CRATE_NAME="server")

    def output(*command, **more):
        return subprocess.check_output(command, cwd=tmp_path, env={**env, **more}, text=True, timeout=60)

    def build(**more):
        arguments = ["main.rs", "--crate-type", "bin", "--emit=link", "--out-dir", "out", "-C", "incremental=cache"]
        return output(tiers.ROOT / "scripts/rustc.sh", "echo", *arguments, **more)

    first = build()
    assert "clippy" not in first and "incremental" not in first
    (later,) = (tmp_path / "unlinted").iterdir()
    check = output("bash", later)
    assert check.startswith("clippy echo --emit=metadata --deny=warnings main.rs") and "--emit=link" not in check

    write(tmp_path, {"out/server.d": ""})
    assert "-C incremental=cache" in build()
    assert "incremental" not in build(CI="true")
    assert build(EVERSHARD_CLIPPY="1").startswith("clippy echo main.rs")
    assert not later.exists()
