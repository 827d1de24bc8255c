"""A run on resident rows overwrites two slots with its local state, and never the one of the job's clock."""

import shutil

import numpy as np
import pytest
import torch
from resident_programs import Net, batches, digest

import evershard as es
import evershard.torch as est
from evershard._local_state import table
from evershard._local_state.table import StateTable
from evershard._step.spans import Spans

DATA = batches(8)


@pytest.fixture(autouse=True)
def small_pieces_and_no_commits_by_time(monkeypatch):
    monkeypatch.setattr(table, "_ROWS_PER_CALL", 4)
    monkeypatch.setattr(Spans, "is_due", lambda spans, steps: False)
    monkeypatch.setattr(Spans, "is_overdue", lambda spans: False)


def train(cluster, name, after_step=lambda: None, **options):
    torch.manual_seed(0)
    model = Net(width=2048)
    with est.Run(cluster, name, model, es.SGD(lr=0.1), local=torch.optim.Adam, harmless=["*"], **options) as run:
        run.after_step(after_step, every=2)
        for ids in run.batches(DATA):
            run.model(ids).backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
        return digest(run.module)


def state_ids(cluster, name):
    """Without the notes."""
    ids = np.concatenate([ids for ids, _ in cluster.table(f"evershard.state.{name}").scan()])
    return {int(one) for one in ids if one >> 52 == 0}


def test_commits_create_no_rows_and_a_restart_removes_those_of_the_earlier_slots(small, name):
    seen = []
    train(small, name, lambda: seen.append(state_ids(small, name)), resident=True)
    assert len(seen[0]) > 20 and seen == [seen[0]] * 4
    train(small, name, resident=False)
    assert len(state_ids(small, name) & seen[0]) <= len(seen[0]) // 2


def test_a_smaller_state_leaves_no_rows_of_a_larger_one(small, name):
    state = StateTable(small, name)
    data = np.random.default_rng(0).integers(256, size=100_000, dtype=np.uint8)
    large = state.overwrite_slot(0, "run", 1, data, [])
    assert state.get(0, large) == data.tobytes()
    smaller = state.overwrite_slot(0, "run", 3, data[-20_000:], [])
    state.remove_replaced(0, large, smaller)
    assert (state.get(0, smaller), state.get(0, large), state.size()) == (data[-20_000:].tobytes(), None, 2)


@pytest.mark.parametrize("commit", [3, 4])
def test_a_run_continues_after_half_of_an_upload(small, name, tmp_path, monkeypatch, commit):
    expected = train(small, name)
    pack, overwrite = table.pack_state, StateTable.overwrite_slot
    pieces = []

    def begin(*arguments):
        pieces.append(0)
        return overwrite(*arguments)

    def pack_or_fail(piece):
        pieces[-1] += 1
        if (len(pieces), pieces[-1]) == (commit, 3):
            raise es.DeadlineExceeded("the upload stops")
        return pack(piece)

    with monkeypatch.context() as patch, pytest.raises(es.DeadlineExceeded, match="the upload stops"):
        patch.setattr(StateTable, "overwrite_slot", begin)
        patch.setattr(table, "pack_state", pack_or_fail)
        train(small, name, resident=True, fresh=True, directory=tmp_path, if_lost="error")
    shutil.rmtree(tmp_path)
    assert train(small, name, resident=True, directory=tmp_path, if_lost="error") == expected
