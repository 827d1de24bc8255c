"""The benchmark harness draws the stated workload and computes its figures correctly."""

import itertools
import json
import os
import shutil
import sys
import zlib
from pathlib import Path
from unittest.mock import Mock
from xml.etree import ElementTree

import numpy as np
import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "bench"))

import chart
import cli
import compare
import headlines
import monitor
import peers
import report
import turns
import usage
from workload import Workload

import evershard as es
from evershard.local import find_binary


def test_no_batch_repeats_within_or_across_runs() -> None:
    batches = [ids.tobytes() for _ in range(2) for ids in itertools.islice(Workload(rows=5000).ids(), 500)]
    assert len(set(batches)) == 1000


@pytest.mark.parametrize("zipf", [1.05, 0.0])
def test_ids_follow_the_distribution_into_its_tail(zipf: float) -> None:
    rows = 999_983
    ids = np.concatenate(list(itertools.islice(Workload(rows=rows, zipf=zipf).ids(), 1000)))
    weights = np.arange(1, rows + 1) ** -zipf
    expected, counts = len(ids) * weights / weights.sum(), np.bincount(ids)
    assert ids.max() < rows
    assert np.count_nonzero(counts) == pytest.approx((1 - np.exp(-expected)).sum(), rel=0.01)
    if zipf:
        assert np.sort(counts)[::-1][:5] == pytest.approx(expected[:5], rel=0.05)


def test_a_load_covers_every_row_with_incompressible_values() -> None:
    ids, rows = map(np.concatenate, zip(*Workload(rows=20_000).all_rows()))
    assert np.array_equal(ids, np.arange(20_000))
    assert len(zlib.compress(rows.tobytes(), 1)) > 0.9 * rows.nbytes


def test_cpu_of_new_and_exited_threads_is_counted() -> None:
    ticks = os.sysconf("SC_CLK_TCK")
    assert usage.parse_stat(f"7 (a (b)-12) S {'0 ' * 10}{ticks} {ticks} 9 9") == ("a (b)", 2)
    before = {usage.PROCESSES: ("", 9.0), 1: ("flusher", 1.0), 2: ("apply", 8.0)}
    after = {usage.PROCESSES: ("", 19.0), 1: ("flusher", 3.0), 3: ("rocksdb:low", 5.0)}
    threads = usage.cpu_by_thread(before, after)
    assert threads == {"flusher": 2, "rocksdb:low": 5, "(other)": 3}
    assert usage.background(threads) == 7


def test_metrics_are_summed_over_labels() -> None:
    found = monitor.parse_metrics('# TYPE\nevershard_a{s="0"} 1\nevershard_a{s="1"} 2\nevershard_b 4')
    assert found == {"a": 3, 'a{s="0"}': 1, 'a{s="1"}': 2, "b": 4}


def test_the_default_turns_are_those_of_the_summary() -> None:
    needed = {turn for row in report.SUMMARY for turn in row[2:4] if turn}
    assert {" ".join(turn) for turn in peers.plan([], [])} == needed
    assert peers.plan(["r3", "torch"], ["step-cold"]) == [("r3", "step-cold")]


def test_the_summary_has_a_ratio_for_every_worker_count() -> None:
    fields = ("system", "workers", "batches_per_s", "cpu_ms_per_server")
    runs = [("r3", 1, 30, 2), ("r3", 4, 20, 1), ("openembedding", 1, 100, 1), ("openembedding", 4, 100, 1)]
    rate, cpu = report.summary([dict(zip(fields, run), case="step") for run in runs], 20).splitlines()[2:]
    assert "0.30 / 0.20" in rate
    assert "2.00 / 1.00" in cpu


def test_sides_alternate_and_only_figures_of_one_turn_are_divided() -> None:
    clock = itertools.count(1)
    first, second = turns.alternate(lambda _: next(clock), "AB", 3)
    assert (first, second) == ([1, 4, 5], [2, 3, 6])
    assert turns.ratio(first, second) == "0.83 (0.50 to 1.33)"
    assert (turns.ratio([1, 1], [0, 4]), turns.ratio([1], [0])) == ("0.25", "-")


def test_the_summary_pairs_the_runs_of_a_round_for_each_number_of_shards() -> None:
    fields = ("system", "shards", "round", "batches_per_s")
    runs = [("r3", 8, 0, 30), ("r3", 3, 0, 50), ("openembedding", None, 0, 100)]
    # The run with three shards has failed in this round.
    runs += [("openembedding", None, 1, 50), ("r3", 8, 1, 20)]
    lines = report.summary([dict(zip(fields, run), case="step", workers=1) for run in runs], 20).splitlines()[2:]
    assert [line.replace(" ", "").split("|")[2::2] for line in lines] == [["8", "0.35(0.30to0.40)"], ["3", "0.50"]]


def test_each_system_gets_its_own_recommended_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    given = peers.parse_shards("8,3,recommended")
    counts = [peers.shard_counts(given, Workload(), name) for name in ("r1", "r3", "openembedding")]
    assert counts == [[8, 3, 2], [8, 3], [None]]


def test_a_flush_in_one_turn_counts_against_every_turn() -> None:
    quiet = {"step_ms": 5.0, "worker_cpu_ms": 1.0, "foreground_cpu_ms": 10.0, "flush_cpu_ms": 0.0}
    rows = compare.rows_of("step", [quiet, quiet | {"flush_cpu_ms": 30.0}, quiet], [quiet] * 3)
    ratios = {label.strip(): ratio for _, label, *_, ratio in rows}
    assert (ratios["servers' CPU"], ratios["without flushes"]) == ("2.00 (2.00 to 2.00)", "1.00 (1.00 to 1.00)")


def test_a_turn_leaves_out_what_stands_for_the_model(monkeypatch: pytest.MonkeyPatch) -> None:
    taken: list[None] = []
    monkeypatch.setattr(headlines, "time", Mock(monotonic=lambda: 5 * len(taken), process_time=lambda: 3 * len(taken)))
    step = headlines.Step(lambda: taken.append(None), left_out=lambda: len(taken))
    found = headlines.Turns([], step, 2).take()
    assert (found["step_ms"], found["worker_cpu_ms"]) == (4000, 2000)


def test_each_side_of_a_comparison_has_its_own_package_and_server(tmp_path: Path) -> None:
    shutil.copytree(Path(es.__file__).parent, tmp_path / "evershard")
    with (tmp_path / "evershard/__init__.py").open("a") as package:
        package.write('__version__ = "old"\n')
    server, output = tmp_path / "bin/evershard", tmp_path / "turns.jsonl"
    server.parent.mkdir()
    server.write_text(f'#!/bin/sh\necho "$1" >> {tmp_path}/starts\nexec {find_binary()} "$@"\n')
    server.chmod(0o755)
    tiny = ["--cases=step-r3", "--turns=2", "--length=0.02", "--scale=0.001"]
    cli.main("compare", f"--release={tmp_path}", f"--json={output}", *tiny)
    lines = list(map(json.loads, output.read_text().splitlines()))
    sides = [(line["side"], line["version"]) for line in lines]
    assert sides == 2 * [("tree", es.__version__)] + 2 * [("release", "old")]
    assert all(line["step_ms"] > 0 for line in lines)
    assert (tmp_path / "starts").read_text() == "dev\n"


def test_ranks_are_compared_with_fewer_ranks_and_with_the_peer() -> None:
    pytest.importorskip("torch")
    import ranks

    results = {ranks.PEER: [(20, 0), (45, 0)], "default": [(30, 5), (90, 9)], ranks.SHARDED: [(30, 5), (54, 9)]}
    _, default, sharded = ranks.summary(results).splitlines()[2:]
    assert default.replace(" ", "").endswith("|3.00|2.00|")
    assert sharded.replace(" ", "").endswith("|1.80|1.20|")


@pytest.mark.parametrize(("name", "megabytes"), [("hstu", 15), ("ngram", 60)])
def test_a_large_step_has_the_stated_rows(name: str, megabytes: int) -> None:
    pytest.importorskip("torch")
    import large_steps

    shape, rng = large_steps.SHAPES[name], np.random.default_rng(0)
    tables = zip(*(shape.draw(rng, shape.samples) for _ in range(shape.passes)))
    assert sum(len(np.unique(ids)) for ids in tables) * 4e-6 * large_steps.DIM == pytest.approx(megabytes, rel=0.05)


def test_the_chart_is_well_formed() -> None:
    root = ElementTree.fromstring(chart.svg([[("a < b", {"1": 2.0, "4": 0.0})]]))
    assert len(root.findall("{*}path")) == 2


@pytest.mark.parametrize("name", cli.NAMES)
def test_every_benchmark_has_help(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    if name in ("training", "torch-modules", "slack", "models", "device-counts"):
        pytest.importorskip("torch")
    with pytest.raises(SystemExit, match="0"):
        cli.main(name, "--help")
    assert f"usage: python/bench {name} [-h] [--" in " ".join(capsys.readouterr().out.split())


@pytest.mark.parametrize(
    "words",
    ["runner", "scale shards typo", "elastic --repeats 0", "peers --systems r2", "compare --release nowhere"],
)
def test_a_bad_argument_is_named_before_anything_runs(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        cli.main(*words.split())
    assert words.split()[-1] in capsys.readouterr().err.splitlines()[-1]
