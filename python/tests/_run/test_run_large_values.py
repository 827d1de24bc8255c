"""A commit compares every part of every value, and pays only for what has changed."""

import collections
import contextlib
import datetime
import gc
import mmap
import random
import sys
import types

import forks
import hosts
import numpy as np
import pytest
import torch
from test_run import IDS, Crash, team, train  # noqa: F401
from test_run_values import Meter, learn

from evershard._local_state import pages, written
from evershard._local_state.table import StateTable
from evershard._run.values import stamps
from evershard._run.values.kinds import Known
from evershard._step import spans
from evershard._torch.compat import liveness, variables
from evershard.errors import InexactRestart
from evershard.job import step_of

# ruff: noqa: F811
#: A dict with so many entries is compared only at the ticks that commit.
MANY = 100_000


def stamp(known, value):
    return stamps.Stamper(known).stamp(value)


def add(at):
    def change(value):
        value[at] += 1

    return change


def through_data(tensor):
    tensor.data[777_777] += 1


CHANGES = {
    "array": (lambda: np.zeros(1 << 20), add(654_321)),
    "column": (lambda: np.zeros((1 << 16, 4))[:, 2], add(43_210)),
    "tensor": (lambda: torch.zeros(1 << 20), through_data),
    "tensor of NumPy": (lambda: torch.from_numpy(np.zeros(1 << 20)), through_data),
    "shared tensor": (lambda: torch.zeros(1 << 20).share_memory_(), through_data),
    "buffer": (lambda: np.frombuffer(mmap.mmap(-1, 1 << 22), np.int64), add(345_678)),
    "list": (lambda: list(range(200_000)), add(123_457)),
    "dict": (lambda: dict.fromkeys(range(200_000), 0), add(123_457)),
    "type": (lambda: [1] * 5000, lambda items: items.__setitem__(3333, True if type(items[3333]) is float else 1.0)),
    "inner list": (lambda: [(at, [at]) for at in range(5000)], lambda items: add(0)(items[3333][1])),
    "object": (lambda: [Meter() for _ in range(5000)], lambda items: add("count")(vars(items[3333]))),
    "date": (lambda: [datetime.date(2030, 1, 1)], lambda items: items.append(items.pop().replace(day=2))),
    "depth": (lambda: [[[[[[[[[0]]]]]]]]], lambda items: add(0)(items[0][0][0][0][0][0][0][0])),
}


@pytest.mark.parametrize("has_guards", [True, False])
@pytest.mark.parametrize("kind", CHANGES)
def test_a_stamp_shows_a_change_of_any_one_part(kind, has_guards, monkeypatch):
    if not has_guards:
        monkeypatch.setattr(pages, "of_process", lambda: None)
    make, change = CHANGES[kind]
    known, value = Known(variables.Script(is_caller=True), dict), make()
    for _ in range(2):
        before = [stamp(known, value) for _ in range(3)]
        change(value)
        assert before[0] == before[1] == before[2] != stamp(known, value)


@pytest.mark.skipif(pages.of_process() is None, reason="this kernel does not report written pages")
@pytest.mark.parametrize("is_shared", [False, True])
def test_memory_that_nothing_writes_is_not_read_again(is_shared, monkeypatch):
    # The guards of earlier tests may still cover these addresses.
    gc.collect()
    known, data, reads = Known(variables.Script(is_caller=True), dict), torch.ones(1 << 20), []
    views = list((data.share_memory_() if is_shared else data).split(1 << 16))
    before = [stamp(known, views) for _ in range(2)]
    monkeypatch.setattr(written, "digest_of", reads.append)
    assert stamp(known, views) == before[0] and not reads


def test_an_array_that_has_outlived_its_memory_has_a_stamp():
    memory = mmap.mmap(-1, 1 << 22)
    array = np.ndarray(1 << 22, np.uint8, memory)
    with contextlib.suppress(BufferError):
        memory.close()
    stamp(Known(variables.Script(is_caller=True), dict), array)


def few_entries(run, point):
    """The changes begin late, and spare the ends of each value."""
    hard, counts = np.zeros(300_000, np.int64), dict.fromkeys(range(MANY), 0)
    rows = {at: (torch.zeros(2), [at]) for at in range(700)}
    current = None
    for epoch in run.epochs(2):
        for ids in run.batches(IDS.split(3)):
            point(), learn(run, ids)
            if epoch or run.batch > 4:
                hard[150_000 + run.step] += 1
                counts[MANY // 2 + run.step] += run.step
                current = rows[300 + run.step // 4][1]
                rows[300 + run.step][0].data += 1
            if current is not None:
                current.append(run.step)
    changed = {at: (row.tolist(), items) for at, (row, items) in rows.items() if row.any() or len(items) > 1}
    return hard.nonzero()[0].tolist(), {at: count for at, count in counts.items() if count}, changed


def long_histories(run, point):
    losses, lines, data = [0.5] * MANY, [{"step": at} for at in range(3000)], [[at] for at in range(3000)]
    for _ in run.epochs(2):
        random.shuffle(data)
        for ids in run.batches(IDS.split(3)):
            point(), learn(run, ids + data[run.batch][0])
            losses.append(run.step / 7), lines.append({"step": run.step})
            if run.step == 11:
                lines[1500]["step"] = -1
    return losses, lines, data


@pytest.mark.parametrize("resident", [True, False])
@pytest.mark.parametrize("script", [few_entries, long_histories])
def test_a_small_change_of_a_large_value_survives_a_restart(team, tmp_path, script, resident):
    assert [train(team, tmp_path, "run", script, at, resident=resident) for at in (7, 5)] == [None, None]
    assert train(team, tmp_path, "run", script, resident=resident) == train(team, tmp_path, "calm", script)


@pytest.fixture
def long_spans(monkeypatch):
    """Only the first steps, and what cannot wait, are committed."""
    monkeypatch.setattr(spans.Spans, "is_due", lambda spans, steps: False)
    monkeypatch.setattr(spans.Spans, "is_overdue", lambda spans: False)


def test_only_commits_compare_a_large_dict_and_they_send_only_changed_blocks(team, tmp_path, monkeypatch):
    def script(run, point):
        counts = {at: 3 * at for at in range(MANY)}
        for ids in run.batches(IDS.split(1)):
            learn(run, ids)
            counts[MANY // 2] += 1
        return step_of(run.optimizer.worker).resident.spans.compare_seconds

    def putting(table, rank, parts, skips_present):
        sizes.append(sum(map(len, parts.values()))), put(table, rank, parts, skips_present)

    def splitting(container, base):
        passes.update([len(container) == MANY])
        return split(container, base)

    put, split, sizes, passes = StateTable.put_all, stamps.items_of, [], collections.Counter()
    monkeypatch.setattr(StateTable, "put_all", putting), monkeypatch.setattr(stamps, "items_of", splitting)
    monkeypatch.setattr(spans.Spans, "is_due", lambda spans, steps: steps >= 8)
    assert train(team, tmp_path, "run", script, harmless=["sizes", "passes"]) > 0
    assert sizes[0] > 15 * MANY and sizes[1:] and max(sizes[1:]) < 13_000
    assert 0 < passes[True] < len(IDS) // 2


def test_a_span_lasts_far_longer_than_its_comparison(monkeypatch):
    now = types.SimpleNamespace(seconds=0.0)
    monkeypatch.setattr(spans, "monotonic", lambda: now.seconds)
    rule = spans.Spans(0)
    rule.note_cut(100)
    rule.compare_seconds, now.seconds = 0.5, 10.0
    assert not rule.is_due(1)
    now.seconds = 30.0
    assert rule.is_due(1)


def until_a_limit(run, limit):
    counts = dict.fromkeys(range(MANY), 0)
    for ids in run.batches(IDS.split(2)):
        if run.step >= limit:
            break
        learn(run, ids)
        counts[run.step] += 1
    return sum(counts.values())


def with_unsized_data(run, limit):
    counts = dict.fromkeys(range(MANY), 0)
    for _ in run.epochs(2):
        for ids in run.batches(iter(IDS.split(4))):
            learn(run, ids)
            counts[run.step] += 1
        if run.step > limit:
            raise Crash
    return sum(counts.values())


def with_a_scan(run, limit):
    counts = dict.fromkeys(range(MANY), 0)
    for ids in run.batches(IDS.split(2)):
        if run.step == limit:
            run.module[0].table.size()
            raise Crash
        learn(run, ids)
        counts[run.step] += 1
    return sum(counts.values())


def with_a_log(run, limit):
    """The list only grows, so it does not matter what precedes the scan."""
    losses = [0.0] * MANY
    for ids in run.batches(IDS.split(2)):
        losses.append(1.0)
        if run.step == limit:
            run.module[0].table.size()
            raise Crash
        learn(run, ids)
    return sum(losses)


@pytest.mark.parametrize("script", [until_a_limit, with_unsized_data, with_a_scan, with_a_log])
def test_a_commit_that_cannot_wait_has_the_values_of_its_tick(team, tmp_path, long_spans, script):
    train(team, tmp_path, "run", lambda run, _: script(run, 5))
    assert team.jobs()[0]["workers"][0]["clock"] >= 5
    assert train(team, tmp_path, "run", lambda run, _: script(run, 99)) == 12


def test_a_value_that_may_have_changed_since_the_tick_stops_one_restart_at_most(team, tmp_path, long_spans, capsys):
    def script(run, point):
        counts = dict.fromkeys(range(MANY), 0)
        for ids in run.batches(IDS.split(2)):
            counts[run.step] += 1
            if run.step in (4, 8):
                run.module[0].table.size(), point()
            learn(run, ids)
        return sum(counts.values())

    train(team, tmp_path, "first", script, 0), train(team, tmp_path, "second", script, 1)
    assert "cannot keep counts at this step" in capsys.readouterr().err
    with pytest.raises(InexactRestart, match=r"could not keep counts .*inside a batch"):
        train(team, tmp_path, "first", script)
    assert train(team, tmp_path, "second", script) == 12


@pytest.mark.parametrize("changes", [False, True])
def test_an_error_commits_the_last_step_only_if_the_deferred_values_are_unchanged(team, tmp_path, long_spans, changes):
    def script(run, point):
        data = [[at] for at in range(20_000)]
        for ids in run.batches(IDS.split(2)):
            point(), learn(run, ids)
            if changes and run.step == 4:
                data[9999].append(0)
        return len(data[9999])

    train(team, tmp_path, "run", script, 6)
    assert team.jobs()[0]["workers"][0]["clock"] == (1 if changes else 6)
    assert train(team, tmp_path, "run", script) == 1 + changes


@pytest.mark.parametrize(
    "make, count",
    [(Meter, 4000), (lambda: torch.from_numpy(np.zeros(50_000)), 60)],
    ids=["objects", "batches_from_numpy"],
)
def test_a_stepwise_run_names_a_value_that_slows_it(team, tmp_path, capsys, make, count):
    def script(run, point):
        samples = [make() for _ in range(count)]
        for ids in run.batches(IDS.split(1)[:20]):
            learn(run, ids + len(samples) - count)

    train(team, tmp_path, "run", script, resident=False)
    assert "compares or stores samples in each step" in capsys.readouterr().err


@pytest.mark.parametrize(
    "top, is_idle",
    [
        ("if step % 5 == 0 and not done: last()", True),
        ("if len(counts) < int(step): last()", True),
        ("counts[step] = 1; last()", False),
        ("counts |= {1: 2}; last()", False),
        ("counts.clear(); last()", False),
        ("while len(counts) < 1: last(); counts[0] = 1", False),
    ],
)
def test_only_tests_and_assignments_of_variables_are_idle(top, is_idle):
    def note():
        frames.append(sys._getframe(1).f_lasti)

    def steps():
        frames.append(sys._getframe(1).f_lasti)
        yield 5

    frames, names = [], {"last": note, "steps": steps}
    exec(f"def loop(counts, done):\n    for step in steps():\n        {top}", names)
    names["loop"]({}, False)
    assert liveness.is_idle_between(names["loop"].__code__, *frames) == is_idle


RANKS = """
import os, sys, torch
import evershard as es, evershard.torch as est

endpoints, namespace, directory, limit = sys.argv[1:]
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Embedding(4, 1), torch.nn.Linear(1, 1))
counts, losses, data = dict.fromkeys(range(100_000), 0), [0.0] * 100_000, [torch.arange(4)] * 70
cluster = es.connect(endpoints, namespace=namespace)
with est.Run(cluster, "run", model, es.SGD(lr=0.1), local=torch.optim.SGD, directory=directory) as run:
    for epoch in run.epochs(2):
        for ids in run.batches(data):
            if run.step >= int(limit):
                break
            run.model(ids).sum().backward()
            run.optimizer.step()
            counts[run.step * 500] += 1 + run.rank
            losses.append(1.0 + run.rank)
        if run.step >= int(limit):
            break
assert sum(counts.values()) == sum(losses) == run.step * (1 + run.rank) and run.step == int(limit)
"""


def test_each_rank_gets_its_deferred_values_back(team, tmp_path):
    (tmp_path / "train.py").write_text(RANKS)
    for limit in (29, 101, 120):
        place = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(hosts.free_port())}
        arguments = [tmp_path / "train.py", ",".join(team.endpoints), team.namespace, tmp_path, limit]
        done = forks.run_together(arguments, [{**place, "RANK": str(rank)} for rank in range(2)])
        assert [one.returncode for one in done] == [0, 0], done[0].stderr + done[1].stderr
