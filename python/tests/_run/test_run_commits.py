"""``Run(commit="manual")``: a script that reads ahead ends like plain PyTorch, wherever it is interrupted."""

import contextlib
import itertools
import queue
import threading

import pytest
import torch
from script_parts import ahead
from test_run import (
    IDS,
    ROWS,
    RULE,
    Crash,
    assert_resumes,
    backward,
    new_model,
    sgd,
    step,
    team,  # noqa: F401
    train,
    weights,
)
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader

import evershard as es
import evershard.torch as est
from evershard._run.loop import loop

# ruff: noqa: F811


def on_a_thread(batches):
    def read():
        with contextlib.suppress(es.AlreadyClosed):
            for batch in batches:
                held.put([batch])
        held.put([])

    held = queue.Queue()
    thread = threading.Thread(target=read, daemon=True)
    thread.start()
    try:
        while batch := held.get(timeout=60):
            yield batch[0]
    finally:
        thread.join(60)


def noisy():
    """Each batch draws from the generator that dropout also uses."""
    return DataLoader(IDS, 6, shuffle=True, collate_fn=lambda ids: (torch.stack(ids) + torch.randint(3, ())) % ROWS)


class Cursor:
    """Has passes of four batches, and a state that changes in place."""

    def __init__(self):
        self.state = {"at": [0]}

    def __iter__(self):
        at = self.state["at"]
        while True:
            at[0] += 1
            if at[0] % 5 == 0:
                return
            yield (IDS[:4] + at[0]) % ROWS

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = {"at": list(state["at"])}


def commit(run, *args, **kwargs):
    """Plain PyTorch has nothing to commit."""
    if isinstance(run, est.Run):
        run.commit(*args, **kwargs)


def prefetching(make_loader, prefetch, per_step=1, last=None, **options):
    def script(run, point):
        loader, scheduler, counter = make_loader(), ExponentialLR(run.optimizer, 0.9), itertools.count(1)
        for _ in run.epochs(2):
            for ids in prefetch(run.batches(loader, **options) if isinstance(run, est.Run) else loader):
                backward(run, ids), point()
                if next(counter) % per_step == 0:
                    step(run), scheduler.step(), point()
                    is_last = run.step == last
                    commit(run, per_step, last=is_last), point()
                    if is_last:
                        break
            torch.rand(1), point()
        return weights(run.materialize())

    return script


@pytest.mark.parametrize(
    "script, overlap",
    [
        (prefetching(noisy, ahead), True),
        (prefetching(noisy, iter, per_step=2), True),
        (prefetching(noisy, ahead, last=2), False),
        (prefetching(Cursor, ahead, per_step=2), False),
        (prefetching(Cursor, iter, read_ahead=True), True),
        (prefetching(Cursor, on_a_thread), True),
        (prefetching(lambda: DataLoader(IDS, 8, shuffle=True), on_a_thread), False),
    ],
)
def test_it_matches_pytorch_wherever_it_crashes(team, tmp_path, script, overlap):
    assert_resumes(team, tmp_path, script, gaps=(4, 5, 4, 3, 5), commit="manual", overlap=overlap)


def test_it_has_the_bits_of_the_usual_loop_and_either_continues_the_other(team, tmp_path):
    def script(is_manual):
        def run_it(run, point):
            batches = run.batches(IDS.split(3))
            for ids in ahead(batches) if is_manual else batches:
                point(), seen.append((run.batch, int(ids[0]) // 3)), backward(run, ids), step(run)
                if is_manual:
                    run.commit()
            return weights(run.materialize())

        return run_it

    seen = []
    usual = train(team, tmp_path, "usual", script(False))
    for mode in ("manual", "auto", "manual"):
        found = train(team, tmp_path, "mixed", script(mode == "manual"), 3, commit=mode)
    assert torch.equal(found, usual) and seen == [(at, at) for at in range(8)] * 2


def test_a_commit_of_no_batch_saves_the_state(team, tmp_path):
    def script(run, point):
        scores = run.state["scores"] = []
        for ids in ahead(run.batches([IDS] * 3)):
            backward(run, ids), step(run), run.commit()
            scores.append(run.step), run.commit(0), point()
        return scores

    results = [train(team, tmp_path, "run", script, 0, commit="manual") for _ in range(4)]
    assert results == [None, None, None, [1, 2, 3]]


@pytest.mark.parametrize("mode", ["auto", "manual"])
def test_a_limit_counts_the_batches_before_a_restart(team, tmp_path, mode):
    def script(run, point):
        for _ in run.epochs(2):
            batches = run.batches(IDS.split(2), limit=3)
            assert len(batches) == 3
            for ids in ahead(batches) if mode == "manual" else batches:
                point(), backward(run, ids), step(run), seen.append(int(ids[0]))
                if mode == "manual":
                    run.commit()
        return run.step

    seen = []
    assert [train(team, tmp_path, "run", script, 2, commit=mode) for _ in range(3)] == [None, None, 6]
    assert seen == [0, 2, 4] * 2


def test_leased_data_is_committed_batch_by_batch(team, tmp_path):
    def script(run, point):
        for ids in prefetch(run.batches(es.Partitions([range(12)], 4))):
            point(), backward(run, ids), step(run), seen.extend(ids), run.commit()

    seen, prefetch = [], iter
    for crash_at in (1, None):
        train(team, tmp_path, "run", script, crash_at, commit="manual")
    assert seen == list(range(12))
    prefetch = ahead
    with pytest.raises(RuntimeError, match="cannot be read ahead"):
        train(team, tmp_path, "ahead", script, commit="manual")


def forgets_all(run, ids):
    backward(run, ids), step(run)


def forgets_the_last(run, ids):
    backward(run, ids), step(run)
    if run.step < 4:
        run.commit()


def forgets_a_skipped_batch(run, ids):
    if ids[0] != 6:
        backward(run, ids), step(run), run.commit()


def leaves(run, ids):
    backward(run, ids), step(run), run.commit()
    return True


def schedules_late(run, ids):
    backward(run, ids), step(run), run.commit(), run.scheduler.step()


@pytest.mark.parametrize(
    "body, error, match",
    [
        (forgets_all, RuntimeError, r"call run.commit\(\) after each"),
        (forgets_the_last, RuntimeError, "a commit is missing"),
        (forgets_a_skipped_batch, RuntimeError, "a commit is missing"),
        (backward, RuntimeError, "a commit is missing"),
        (lambda run, ids: run.commit(3), RuntimeError, "3 of 2 open batches"),
        (lambda run, ids: (forgets_all(run, ids), run.commit(0)), RuntimeError, "must count the batches"),
        (lambda run, ids: run.commit(-1), ValueError, "at least 0"),
        (leaves, es.InexactRestart, "last=True"),
        (schedules_late, es.InexactRestart, r"call run.commit\(\) last"),
    ],
)
def test_a_wrong_commit_is_reported(team, tmp_path, body, error, match):
    def script(run, point):
        run.scheduler = ExponentialLR(run.optimizer, 0.9)
        for _ in run.epochs(1):
            for ids in ahead(run.batches(IDS.split(6)), 1):
                if body(run, ids):
                    break

    with pytest.raises(error, match=match):
        train(team, tmp_path, "run", script, commit="manual")


def test_a_late_step_of_a_scheduler_is_saved_before_it_is_refused(team, tmp_path):
    def script(run, point):
        scheduler = ExponentialLR(run.optimizer, 0.5)
        for ids in run.batches(IDS.split(3)):
            backward(run, ids), step(run), run.commit()
            if run.step == 5:
                scheduler.step()
        return run.step, scheduler.get_last_lr()[0]

    with pytest.raises(es.InexactRestart, match=r"call run.commit\(\) last"):
        train(team, tmp_path, "run", script, commit="manual")
    assert train(team, tmp_path, "run", script, commit="manual") == (8, 0.05)


def test_open_batches_are_bounded_and_the_usual_loop_refuses_a_commit(team, tmp_path, monkeypatch):
    monkeypatch.setattr(loop, "OPEN_MAX", 3)
    with pytest.raises(RuntimeError, match="3 batches without a commit"):
        train(team, tmp_path, "run", lambda run, point: list(run.batches(itertools.repeat(IDS))), commit="manual")
    with pytest.raises(RuntimeError, match="pass commit='manual'"):
        train(team, tmp_path, "run", lambda run, point: run.commit())
    with pytest.raises(ValueError, match="'auto' or 'manual'"):
        est.Run(team, "other", new_model(), RULE, local=sgd, commit=True)


def test_an_exception_commits_nothing(team, tmp_path):
    options = {"commit": "manual", "directory": tmp_path}
    with contextlib.suppress(Crash), est.Run(team, "run", new_model(), RULE, local=sgd, **options) as run:
        for ids in ahead(run.batches([IDS] * 4)):
            backward(run, ids), step(run)
            if run.step == 2:
                raise Crash
            run.commit()
    assert team.jobs()[0]["workers"][0]["clock"] == 1


def test_a_trainer_can_arrive_before_it_reads(team, tmp_path):
    def script(run, point):
        for _ in run.epochs(1):
            run.state["phase"] = "repeated"
            batches = run.batches([IDS] * 2)
            seen.append((batches.open(), run.state["phase"]))
            for ids in itertools.islice(batches, 2 - run.step):
                run.state["phase"] = "trained"
                backward(run, ids), step(run), run.commit(), point()
            run.commit(0, last=True)
            assert list(batches) == []
        return run.step

    seen = []
    assert [train(team, tmp_path, "run", script, 0, commit="manual") for _ in range(3)] == [None, None, 2]
    assert seen == [(True, "repeated"), (True, "trained"), (True, "trained")]
