"""`make bench-models` has models of the stated size, runs each side, and times the last commit."""

import json
import multiprocessing
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("torch")
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "bench"))

import cli
import models
import models_rank
import models_turn
import torch
from models_shapes import SHAPES
from models_stand_ins import PAGE, FreeTables

import evershard as es

TINY = ["--turns=1", "--length=0.005", "--scale=0.01", "--layers=0.01"]


def tiny_plan(name: str, sleep_ms: float | None) -> models_rank.Plan:
    return models_rank.Plan(name, 1, "cpu", 1, 0.01, sleep_ms, warm_up=1, steps=1, options=None)


@pytest.mark.parametrize(("name", "megabytes"), [("dlrm", 94), ("sasrec", 38), ("hstu", 506), ("ngram", 1630)])
def test_the_layers_have_the_stated_size(name: str, megabytes: int) -> None:
    parameters = sum(shape.numel() for shape in models_rank.weight_shapes(SHAPES[name], 1))
    assert 12e-6 * parameters == pytest.approx(megabytes, rel=0.01)


@pytest.mark.parametrize("name", SHAPES)
def test_the_layers_train_on_new_batches_that_fit_the_tables(name: str) -> None:
    plan = tiny_plan(name, None)
    (ids, target), (next_ids, _), *_ = models_rank.draw(plan, np.random.default_rng(0), 2)
    assert not all(map(torch.equal, ids, next_ids))
    for table, own in zip(plan.shape.lookups, ids, strict=True):
        assert 0 <= own.min() <= own.max() < plan.shape.rows[table]
    layers, _ = models_rank.dense_parts(plan)
    rows = FreeTables(plan.shape.dim, torch.device("cpu"), needs_gradients=True)(ids)
    layers(rows, target).backward()
    assert all(one.grad.isfinite().all() for one in (*rows, *layers.parameters()))


def test_a_sleeping_step_changes_every_page_of_a_state_like_adams() -> None:
    plan = tiny_plan("dlrm", 0)
    layers, make_optimizer = models_rank.dense_parts(plan)
    optimizer = make_optimizer(layers.parameters())
    state = list(optimizer.state[layers.anchor].values())
    before = [tensor.clone() for tensor in state]
    optimizer.step()
    assert sorted(tensor.shape for tensor in state) == sorted(3 * models_rank.weight_shapes(plan.shape, plan.layers))
    assert all(page.any() for old, new in zip(before, state) for page in (old != new).flatten().split(PAGE))


def test_a_loop_counts_until_its_last_commit() -> None:
    ours, theirs = multiprocessing.Pipe()
    theirs.send("trained")
    clocks = iter([12, 12, 12, 15, 99])
    assert models_turn.wait_for_loop([ours], clocks.__next__, first=10, steps=5) == 2
    assert list(clocks) == [99]


def test_ratios_pair_the_turns_and_omit_what_a_side_lacks() -> None:
    found = {
        "tree": [models_turn.Figures("new", step, 4, 6, 5) for step in (10, 30)],
        "release": [models_turn.Figures("old", step, 8, 60, 5) for step in (100, 60)],
        "free": [models_turn.Figures("new", 5, 1, 0, 0)] * 2,
    }
    step, _, servers = models.rows_of(found)
    assert step == ["step", "20.0", "80.0", "5.0", "0.30 (0.10 to 0.50)", "4.00 (2.00 to 6.00)"]
    assert servers == ["servers' CPU", "6.0", "60.0", "-", "0.10 (0.10 to 0.10)", "-"]


def test_an_option_is_a_literal_or_else_a_string() -> None:
    given = ["overlap=False", "job={'a': 1}", "stage=first", "stage=a=b"]
    assert [value for _, value in map(models.keyword, given)] == [False, {"a": 1}, "first", "a=b"]
    with pytest.raises(cli.UsageError, match="NAME=VALUE"):
        models.keyword("overlap")


def test_each_side_trains_with_its_own_package_and_options(binary: str, tmp_path: Path) -> None:
    shutil.copytree(Path(es.__file__).parent, tmp_path / "evershard")
    with (tmp_path / "evershard/__init__.py").open("a") as package:
        package.write('__version__ = "old"\n')
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/evershard").symlink_to(Path(binary).resolve())
    output = tmp_path / "turns.jsonl"
    copies = tmp_path / "copies"
    copies.mkdir()
    release = [f"--release={tmp_path}", "--release-option=overlap=False", f"--release-option=directory={copies}"]
    cli.main("models", "--cases=sasrec", f"--json={output}", *release, *TINY)
    lines = list(map(json.loads, output.read_text().splitlines()))
    sides = [(line["side"], line["version"], line["commits"] > 0) for line in lines]
    assert sides == [("tree", es.__version__, True), ("release", "old", True), ("free", es.__version__, False)]
    assert all(line["step_ms"] > 0 for line in lines)
    assert any(copies.iterdir())


def test_two_ranks_accumulate_batches(binary: str, capsys: pytest.CaptureFixture[str]) -> None:
    cli.main("models", "--cases=ngram", "--ranks=2", "--sides=tree", *TINY)
    assert "| ngram | 2 " in capsys.readouterr().out
