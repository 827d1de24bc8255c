"""A restart compares the ids of the step that it repeats with those of the interrupted step."""

import contextlib
import re
import shutil

import forks
import hosts
import pytest
import torch
from test_run import IDS, ROWS, RULE, Crash, backward, new_model, sgd, step, team  # noqa: F401

import evershard as es
import evershard.torch as est
from evershard import ctl

# ruff: noqa: F811
BATCHES = IDS.split(4)
OTHER_IDS = "with other ids than before the restart"


def verdicts(cluster, name="run"):
    return [one["repeated_ids"] for one in ctl.run(cluster, "run", "show", name)["history"]]


@pytest.fixture
def train(team, tmp_path):
    starts = []

    def script(crash_at=None, shift=0, every=1, data=BATCHES, is_early=False, **options):
        """`shift` changes the second lookup of each batch. The crash follows the lookups, unless it `is_early`."""
        starts.append(crash_at)
        options = {"local": sgd, "directory": tmp_path, **options}
        with contextlib.suppress(Crash), est.Run(team, "run", new_model(), RULE, **options) as run:
            for epoch in run.epochs(3):
                # A restart may or may not repeat this lookup.
                run.model(IDS.roll(shift + run.step))
                for ids in run.batches(data):
                    is_last = (epoch, run.batch) == crash_at
                    if is_last and is_early:
                        raise Crash
                    with torch.no_grad():
                        run.model(torch.randint(ROWS, (3,), generator=torch.Generator().manual_seed(len(starts))))
                    backward(run, ids)
                    backward(run, (torch.as_tensor(ids) + shift) % ROWS)
                    if is_last:
                        raise Crash
                    if run.batch % every == every - 1:
                        step(run)

    return script


@pytest.mark.parametrize("options", [{}, {"overlap": False}, {"every": 3}])
def test_each_restart_says_whether_it_has_repeated_the_ids(team, train, tmp_path, capsys, options):
    train((0, 4), **options)
    train((1, 0), **options)
    train((1, 5), **options)
    assert OTHER_IDS not in capsys.readouterr().err
    for _ in range(2):
        with pytest.raises(es.InexactRestart, match=OTHER_IDS):
            train(shift=1, **options)
    train((2, 3), shift=1, is_early=True, accept=["ids"], **options)
    said = capsys.readouterr().err
    assert said.count(OTHER_IDS) == 1 and "table 'run.0'" in said
    train(**options)
    assert verdicts(team) == [None, "equal", "equal", *["different"] * 3, "unknown"]
    assert not list(tmp_path.glob("*/ids-*")), "a finished run leaves nothing"


def test_ids_in_the_middle_of_a_long_lookup_count(team, train):
    long = [torch.arange(2000) % 12] * 3
    train((0, 1), data=long)
    changed = long[1].clone()
    changed[1000] = 20
    train((0, 2), data=[long[0], changed, long[2]], accept=["ids", "data"])
    assert verdicts(team) == [None, "different"]


@pytest.mark.parametrize("content", [None, b"", b"\xff" * 8192, b"x" * 9000, "directory"], ids=range(5))
def test_a_lost_or_damaged_file_gives_no_result(team, train, tmp_path, capsys, content):
    train((0, 2))
    (path,) = tmp_path.glob("*/ids-*")
    path.unlink()
    if content is not None:
        path.mkdir() if content == "directory" else path.write_bytes(content)
    train(shift=1)
    assert verdicts(team) == [None, "unknown"] and OTHER_IDS not in capsys.readouterr().err


def test_the_ids_of_a_discarded_run_are_not_compared(team, train, tmp_path, capsys):
    train((0, 2))
    (path,) = tmp_path.glob("*/ids-*")
    old = shutil.copy(path, tmp_path / "old")
    train((0, 2), shift=1, is_early=True, fresh=True)
    shutil.copy(old, path)
    train(shift=1)
    assert verdicts(team)[-1] == "unknown" and OTHER_IDS not in capsys.readouterr().err


def test_leased_batches_need_not_repeat(team, tmp_path, capsys):
    for shift in range(2):
        with contextlib.suppress(Crash), est.Run(team, "run", new_model(), RULE, local=sgd, directory=tmp_path) as run:
            for _ in run.batches(es.Partitions([range(8)], 1)):
                backward(run, IDS[:4] + shift)
                if run.step == 2 and not shift:
                    raise Crash
                step(run)
    assert verdicts(team) == [None, "unknown"] and OTHER_IDS not in capsys.readouterr().err


RANKS = """
import os, signal, sys
import torch, torch.distributed as dist
import evershard as es, evershard.torch as est

endpoints, namespace, directory, kill_at, shift = sys.argv[1:]
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Embedding(24, 3), torch.nn.Linear(3, 1))
cluster = es.connect(endpoints, namespace=namespace)
with est.Run(cluster, "run", model, es.SGD(lr=0.1), local=torch.optim.Adam, directory=directory, lease=2) as run:
    for ids in run.batches(torch.arange(20).split(4)):
        loss = run.model(ids + run.rank * int(shift)).sum()
        if run.step == int(kill_at):
            dist.barrier()
            os.kill(os.getpid(), signal.SIGKILL)
        loss.backward()
        run.optimizer.step()
        run.optimizer.zero_grad()
"""


def test_one_rank_with_other_ids_is_found_after_a_kill(team, tmp_path):
    def start(kill_at, shift):
        place = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(hosts.free_port())}
        arguments = [tmp_path / "train.py", ",".join(team.endpoints), team.namespace, tmp_path, kill_at, shift]
        return forks.run_together(arguments, [{**place, "RANK": str(rank)} for rank in range(2)])

    (tmp_path / "train.py").write_text(RANKS)
    start(1, 1)
    assert not any(OTHER_IDS in one.stderr for one in start(3, 1))
    first, second = start(9, 2)
    # The kill may come before the last commit has ended.
    assert OTHER_IDS not in first.stderr and re.search(f"repeats step [23] on rank 1 {OTHER_IDS}", second.stderr)
    assert verdicts(team) == [None, "equal", "different"]
