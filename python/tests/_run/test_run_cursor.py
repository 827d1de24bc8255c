"""Each tick of a run records its position, from which it continues if its local state is lost."""

import contextlib
import itertools
import os
import random
import sys
import warnings
from pathlib import Path
from unittest import mock

import forks
import pytest
import torch
import torch.distributed as dist
from test_run import IDS, Crash, backward, step, team, train  # noqa: F401
from test_torch_resume import crash
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import evershard as es
import evershard.torch as est
from evershard._local_state import call
from evershard._run.start import catching_up
from evershard._run.stored.cursor import Cursor, decode

# ruff: noqa: F811


def test_the_stored_format():
    cursor = Cursor(12, 0, 3, 0, 1, -1, 2, 9, 4, 2, 0, 7, 1, [[3, 0, 5]])
    text = b"evershard.run step=12 epoch=0 batch=3 stage=0 outer=1 loop=-1 when=2 label=9 leased_epochs=4 "
    text += b"ranks=2 first=0 last=7 stateful=1 items=[[3,0,5]]"
    assert cursor.encode() == text and decode(text + b" later=x") == cursor and cursor.moment == "broken"
    assert Cursor(0, None, 0).encode() == b"evershard.run step=0 batch=0"
    assert not any(map(decode, [b"", b"17", b"\xff", b"other step=1", b"evershard.run", b"evershard.run step="]))


def test_the_cursor_has_the_step_the_epoch_and_the_next_batch(team, tmp_path):
    def script(run, point):
        for epoch in run.epochs(2):
            for ids in run.batches(IDS.split(8)):
                if epoch or run.batch:
                    assert decode(run.optimizer.worker.cursor)[:3] == (run.step, epoch, run.batch)
                backward(run, ids), step(run)

    train(team, tmp_path, "run", script), train(team, tmp_path, "run", script, stage="next day", overlap=True)
    assert team.jobs()[0]["workers"][0]["cursor"].startswith(b"evershard.run step=12 epoch=2 batch=0 stage=1 ")


def start(cluster, host, script, name="run", stops_at=None, loses=False, **options):
    """Each id adds 1 to its row. Returns each trained batch with its step and index, and the warnings of repeats."""

    def body(ids):
        if run.step == stops_at:
            if loses:
                crash(run.optimizer.worker)
            raise Crash
        trained.append((run.step, run.batch, torch.as_tensor(ids).tolist()))
        (-run.model(torch.as_tensor(ids)).sum()).backward(), step(run)

    torch.manual_seed(0)
    model, trained = nn.Embedding.from_pretrained(torch.zeros(len(IDS), 1), freeze=False), []
    options = {"if_lost": "continue", "directory": host, "lease": 60, "mirror": False, "resident": False, **options}
    options["harmless"] = ["trained", "caught"]
    no_handover = mock.patch.multiple(call, HANDOVER_SECONDS=0, LIVE_HANDOVER_SECONDS=0)
    with no_handover, warnings.catch_warnings(record=True) as caught, contextlib.suppress(Crash):
        warnings.simplefilter("always", es.StateWarning)
        with est.Run(cluster, name, model, es.SGD(lr=1.0), **options) as run:
            script(run, body)
    return trained, [str(one.message) for one in caught if "run rewind" in str(one.message)]


def with_a_loss(cluster, home, script, saved, lost, **options):
    """The cluster has the state of step `saved`. After the loss, one start ends at once, and one after a step."""
    name = f"run-{saved}-{lost}"
    plan = [("a", saved, False)] * (saved > 0) + [("a", lost, True), ("b", lost, False), ("b", lost + 1, False)]
    starts = [start(cluster, home / host, script, name, *end, **options) for host, *end in [*plan, ("b", None)]]
    return [[one for part in parts for one in part] for parts in zip(*starts)]


def three_epochs(make, **options):
    def script(run, body):
        data = make(run)
        for _ in run.epochs(3):
            run.state["count"] = 0
            for ids in run.batches(data, **options):
                body(ids)
                run.state["count"] += 1

    return script


def many_loops(run, body):
    for ids in run.batches(IDS[:2]):
        body(ids)
    for _ in run.epochs(2):
        for ids in run.batches(IDS[2:]):
            body(ids)
            if run.batch == 1:
                break
        for ids in run.batches(IDS[4:6]):
            body(ids)
    for ids in run.batches(IDS[6:8]):
        body(ids)


class Onward:
    """Continues where its last loop has ended."""

    at = 0

    def __iter__(self):
        while True:
            self.at += 1
            yield self.at

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


def by_epoch(run):
    return DataLoader(IDS, 6 // run.world_size, sampler=DistributedSampler(IDS, run.world_size, run.rank))


SHUFFLED = three_epochs(lambda run: DataLoader(IDS, 6, shuffle=True))
ONWARD = three_epochs(lambda run: Onward(), limit=4)
KEPT = three_epochs(lambda run: run.keep(itertools.count()), limit=4)
GAPS = list(itertools.combinations(range(12), 2))
CASES = {
    "sampler": (three_epochs(by_epoch), GAPS, {}),
    "independent": (three_epochs(by_epoch), [(3, 9)], {"staleness": 2}),
    "loops": (many_loops, GAPS, {}),
    "leased": (three_epochs(lambda run: es.Partitions([range(8)], 2)), [(2, 9)], {}),
    "kept": (KEPT, GAPS, {}),
    "shuffled": (SHUFFLED, [(0, 2), (5, 7), (2, 6)], {}),
    "stateful": (ONWARD, [(0, 2), (5, 7), (4, 6)], {}),
}


@pytest.mark.parametrize("case", CASES)
def test_a_run_without_its_state_trains_each_batch_once(team, tmp_path, case):
    script, gaps, options = CASES[case]
    expected, _ = start(team, tmp_path, script, **options)
    assert len(expected) == 12
    for gap in random.Random(case).sample(gaps, min(len(gaps), 3)):
        assert with_a_loss(team, tmp_path, script, *gap, **options) == [expected, []], gap


@pytest.mark.parametrize(
    ("script", "lost", "message"),
    [
        (SHUFFLED, 10, "batch 2 of epoch 2, but has lost the order"),
        (ONWARD, 8, "from batch 0 of epoch 0 until before batch 0 of epoch 2 twice"),
    ],
)
def test_data_that_cannot_continue_is_named(team, tmp_path, script, lost, message):
    trained, said = with_a_loss(team, tmp_path, script, 2, lost)
    assert [one[:2] for one in trained] == [(at, at % 4) for at in range(12)]
    assert said and all(message in one for one in said)


def test_a_trainer_names_the_batches_that_it_repeats(team, tmp_path, monkeypatch):
    def as_trainer(parts, progress, catch_up=catching_up.catch_up):
        progress.is_driven = True
        catch_up(parts, progress)

    monkeypatch.setattr(catching_up, "catch_up", as_trainer)
    trained, (said,) = with_a_loss(team, tmp_path, SHUFFLED, 2, 5)
    assert "from batch 2 of epoch 0 until before batch 1 of epoch 1 twice" in said and trained[2:5] == trained[5:8]


def test_the_script_s_changes_in_the_continued_epoch_last(team, tmp_path):
    def script(run, body):
        for epoch in run.epochs(2):
            run.optimizer.param_groups[0]["lr"] *= 2
            for ids in run.batches(IDS[4 * epoch :][:4]):
                body(ids)

    with_a_loss(team, tmp_path, script, 2, 6)
    (name,) = (one for one in team.tables() if not one.startswith("evershard."))
    assert team.table(name).pull(range(8)).ravel().tolist() == [2] * 4 + [4] * 4


@pytest.mark.parametrize(("stage", "number", "first"), [("second", 1, (5, 3)), ("third", 2, (5, 0))])
def test_the_position_counts_only_in_its_own_stage(team, tmp_path, stage, number, first):
    start(team, tmp_path / "a", SHUFFLED, stops_at=2)
    start(team, tmp_path / "a", SHUFFLED, stops_at=5, loses=True, stage="second")
    trained, said = start(team, tmp_path / "b", SHUFFLED, stops_at=6, stage=stage)
    assert (trained[0][:2], said) == (first, [])
    assert decode(team.jobs()[0]["workers"][0]["cursor"]).stage == number


def main(endpoints, namespace, home):
    rank, script = int(os.environ["RANK"]), three_epochs(by_epoch)
    dist.init_process_group("gloo", f"file://{home}/store", rank=rank, world_size=2)
    cluster, home = es.connect(endpoints, namespace=namespace), Path(home)
    expected, _ = start(cluster, home, script)
    assert with_a_loss(cluster, home, script, 2, 10) == [expected, []]


def test_ranks_continue_together(team, tmp_path):
    environments = [{"GLOO_SOCKET_IFNAME": "lo", "RANK": rank} for rank in "01"]
    done = forks.run_together([__file__, ",".join(team.endpoints), team.namespace, tmp_path], environments, 180)
    assert [one.returncode for one in done] == [0, 0], "\n".join(one.stderr for one in done)


if __name__ == "__main__":
    main(*sys.argv[1:])
