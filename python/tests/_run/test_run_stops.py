"""What a run must not write back or store, and the starts that it stops because they could not be exact."""

import contextlib
import csv
import inspect
import io
import itertools
import os
import random
import signal
import sys
import threading
import time
import types

import pytest
import torch
from test_run import IDS, RULE, Crash, new_model, sgd, team, train  # noqa: F401
from test_run_values import BATCHES, Meter, learn
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import evershard as es
import evershard.torch as est
from evershard._run.loaders import resizing

# ruff: noqa: F811


def clock_of(team, name="run"):
    return next(job for job in team.jobs() if job["name"] == name)["workers"][0]["clock"]


def budget_of_time(run, is_first):
    spent, timer = 0.0, types.SimpleNamespace(is_late=False)
    began = time.monotonic() - 100 * is_first
    for _ in run.epochs(3):
        if spent > 50 or timer.is_late:
            break
        for ids in run.batches(BATCHES):
            learn(run, ids)
        now = time.monotonic()
        spent += now - began
        timer.is_late = now > began + 50


def flag_of_a_signal(run, is_first):
    flags = {"stop": False, "steps": 0}
    before = signal.signal(signal.SIGUSR2, lambda *_: flags.update({"stop": True}))
    for _ in run.epochs(3):
        if flags["stop"]:
            break
        for ids in run.batches(BATCHES):
            learn(run, ids)
        if is_first:
            os.kill(os.getpid(), signal.SIGUSR2)
    signal.signal(signal.SIGUSR2, before)


class Stopper:
    is_asked = False

    def ask(self):
        self.is_asked = True


def flag_that_a_handler_has_set_by_a_call(run, is_first):
    """The handler only reads the list."""
    stopper, should_stop, steps = Stopper(), False, []
    before = signal.signal(signal.SIGUSR2, lambda *_: (len(steps), stopper.ask()))
    for _ in run.epochs(3):
        if should_stop:
            break
        for ids in run.batches(BATCHES):
            assert len(steps) == run.step
            learn(run, ids), steps.append(run.step)
            if is_first and run.step == 2:
                signal.raise_signal(signal.SIGUSR2)
            should_stop = stopper.is_asked
    signal.signal(signal.SIGUSR2, before)


def flag_of_a_thread(run, is_first):
    def expire():
        nonlocal is_over
        is_over = True

    is_over = False
    for _ in run.epochs(3):
        if is_over:
            break
        for ids in run.batches(BATCHES):
            learn(run, ids)
            if is_first and run.step == 2:
                timer = threading.Timer(0, expire)
                timer.start(), timer.join()


def is_late(deadline):
    return time.monotonic() > deadline


def flag_of_an_exit(run, is_first):
    must_requeue = False
    for _ in run.epochs(3):
        for ids in run.batches(BATCHES):
            if must_requeue:
                raise SystemExit(3)
            learn(run, ids)
            must_requeue = any([is_late(0 if is_first and run.step == 4 else 1e12)])


def writer_and_its_flag(run, is_first):
    has_writer = False
    for _ in run.epochs(3):
        for ids in run.batches(BATCHES):
            if not has_writer:
                writer = csv.DictWriter(io.StringIO(), ["step"])
                has_writer = True
            learn(run, ids), writer.writerow({"step": run.step})
            if is_first and run.step == 4:
                raise Crash


def file_and_its_flag(run, is_first):
    log, is_open = None, False
    with contextlib.ExitStack() as stack:
        for _ in run.epochs(3):
            for ids in run.batches(BATCHES):
                if not is_open:
                    log, is_open = stack.enter_context(open(os.devnull, "w")), True
                learn(run, ids), log.write("a step")
                if is_first and run.step == 4:
                    raise Crash


def cache_of_an_object(run, is_first):
    holder = types.SimpleNamespace(rounding=None)
    for _ in run.epochs(3):
        for ids in run.batches(BATCHES):
            if holder.rounding is None:
                holder.rounding = lambda ids: ids // 2
            learn(run, holder.rounding(ids))
            if is_first and run.step == 4:
                raise Crash


def until(run, most):
    for ids in run.batches(BATCHES):
        if run.step >= most:
            return True
        learn(run, ids)


def limit_that_is_raised(run, is_first):
    for _ in run.epochs(3):
        limit = 4 if is_first else 9
        if until(run, limit) and limit:
            break


def limit_of_a_later_phase(run, is_first):
    limit = 2
    until(run, limit)
    limit = 4 if is_first else 9
    for ids in run.batches(BATCHES * 3):
        learn(run, ids)
        if run.step == limit:
            break


@pytest.mark.parametrize(
    "script",
    [
        budget_of_time,
        flag_that_a_handler_has_set_by_a_call,
        flag_of_a_thread,
        writer_and_its_flag,
        flag_of_an_exit,
        file_and_its_flag,
        cache_of_an_object,
        limit_that_is_raised,
        limit_of_a_later_phase,
        flag_of_a_signal,
    ],
)
def test_a_value_of_one_process_starts_again(team, tmp_path, script):
    def start(is_first):
        with est.Run(team, "run", new_model(), RULE, local=sgd, directory=tmp_path) as run:
            script(run, is_first)
        return run.step

    with contextlib.suppress(Crash, SystemExit):
        assert start(True) < 9
    assert start(False) == 9


def test_early_stopping_stays_final(team, tmp_path):
    def script(run, point):
        bad, is_stopped = 0, False
        for _ in run.epochs(9):
            if is_stopped:
                break
            for ids in run.batches(BATCHES):
                learn(run, ids)
            bad = 1 + bad
            is_stopped = bad == 2
        return run.step

    assert [train(team, tmp_path, "run", script) for _ in range(3)] == [6, 6, 6]


def test_a_verdict_of_a_step_is_final(team, tmp_path):
    def script(run, point):
        has_converged = has_spiked = False
        for _ in run.epochs(3):
            if has_converged:
                break
            for ids in run.batches(BATCHES):
                learn(run, ids)
                has_spiked |= run.step == 1
                has_converged |= run.step == 2
        if not has_spiked:
            sys.exit(1)
        return run.step

    assert [train(team, tmp_path, "run", script) for _ in range(2)] == [3, 3]


def test_a_retry_in_the_same_process_keeps_its_own_log(team, tmp_path):
    def script(run, point):
        for ids in run.batches(BATCHES):
            attempts.append(run.step), point(), learn(run, ids)

    attempts = []
    train(team, tmp_path, "run", script, 1), train(team, tmp_path, "run", script)
    assert attempts == [0, 1, 1, 2]


def test_a_retry_in_the_same_process_gets_its_large_tensors_back(team, tmp_path):
    def script(run, point):
        for ids in run.batches(BATCHES):
            totals[0] += 1
            point(), learn(run, ids)

    totals = [torch.zeros(2000)]
    train(team, tmp_path, "run", script, 1), train(team, tmp_path, "run", script)
    assert totals[0][0] == len(BATCHES)


def second_iterator(run, point):
    others = itertools.cycle(DataLoader(IDS, 5))
    for _ in run.epochs(2):
        for ids in run.batches(BATCHES):
            point(), learn(run, torch.cat([ids, next(others)]))


def stream_of_several_epochs(run, point):
    stream = (IDS[:4] + 0 * at for at in itertools.count())
    for _ in run.epochs(2):
        for ids in run.batches(stream, limit=3):
            point(), learn(run, ids)


def object_of_an_earlier_epoch(run, point):
    augment = None
    for epoch in run.epochs(2):
        for ids in run.batches(BATCHES):
            point(), learn(run, ids if augment is None else augment(ids))
        augment = lambda ids, shift=epoch: ids + shift  # noqa: E731


def optimizer_of_an_earlier_epoch(run, point):
    bias, optimizer = nn.Parameter(torch.ones(1)), None
    for _ in run.epochs(2):
        for ids in run.batches(BATCHES):
            point(), learn(run, ids, bias), optimizer and optimizer.step()
        optimizer = optimizer or torch.optim.Adam([bias])


@pytest.mark.parametrize(
    "script, name",
    [
        (second_iterator, "others"),
        (stream_of_several_epochs, "stream"),
        (object_of_an_earlier_epoch, "augment"),
        (optimizer_of_an_earlier_epoch, "optimizer"),
    ],
)
def test_a_value_that_cannot_be_kept_raises_when_it_is_first_seen(team, tmp_path, script, name):
    lines, first = inspect.getsourcelines(script)
    line = first + max(at for at, text in enumerate(lines) if f" {name} = " in text)
    with pytest.raises(es.InexactRestart, match=rf"cannot keep {name}, .*test_run_stops.py:{line}\).*harmless="):
        train(team, tmp_path, "run", script)
    assert clock_of(team) <= 3
    train(team, tmp_path, "accepted", script, 4, accept=["values"])
    clock = clock_of(team, "accepted")
    with pytest.raises(es.InexactRestart, match=rf" {name}\b.*accept=\['values'\]") as raised:
        train(team, tmp_path, "accepted", script)
    assert raised.value.kind == "values" and clock_of(team, "accepted") == clock
    train(team, tmp_path, "accepted", script, accept=["values"])
    assert clock_of(team, "accepted") > clock


def test_a_value_of_the_last_epochs_end_does_not_cost_the_result(team, tmp_path):
    def script(run, point):
        report = None
        for _ in run.epochs(1):
            for ids in run.batches(BATCHES):
                learn(run, ids)
            report = lambda: run.step  # noqa: E731
        return report()

    assert train(team, tmp_path, "run", script) == 3


def zipped_loader(run, point):
    for ids, others in zip(run.batches(BATCHES * 2), DataLoader(IDS, 4)):
        learn(run, torch.cat([ids, others]))


def count_over_all_epochs(run, point):
    for count, ids in enumerate(ids for _ in run.epochs(2) for ids in run.batches(BATCHES)):
        learn(run, ids, count)


def comprehension(run, point):
    return [learn(run, ids) for ids in run.batches(BATCHES)]


def total(run, point):
    return sum(learn(run, ids) or 1 for ids in run.batches(BATCHES))


@pytest.mark.parametrize("script", [zipped_loader, count_over_all_epochs, comprehension, total])
def test_a_loop_that_no_restart_could_continue_raises_before_its_first_step(team, tmp_path, script):
    if script is total and sys.version_info < (3, 11):
        pytest.skip("this Python records no columns")
    with pytest.raises(es.InexactRestart, match=rf"test_run_stops.py:{script.__code__.co_firstlineno + 1} "):
        train(team, tmp_path, "run", script)
    assert clock_of(team) == 0
    train(team, tmp_path, "run", script, accept=["values"])
    assert clock_of(team) >= 3


def test_expressions_that_only_read_or_discard_may_have_the_loop(team, tmp_path):
    def trained(run):
        for ids in run.batches(BATCHES):
            yield learn(run, ids)

    def script(run, point):
        sizes = [len(ids) for _, ids in zip(range(2), run.batches(BATCHES))]
        [learn(run, ids) for ids in run.batches(BATCHES)]
        batches = iter(run.batches(BATCHES))
        for _ in BATCHES:
            learn(run, torch.cat([ids + 1 for ids in itertools.islice(batches, 1)]))
        for _ in trained(run):
            sizes = list(sizes)
        return run.step

    assert train(team, tmp_path, "run", script) == 9


def test_a_script_that_catches_the_error_commits_nothing(team, tmp_path):
    def catching(run, point):
        with contextlib.suppress(es.InexactRestart):
            list(run.epochs(1))
        second_iterator(run, point)

    train(team, tmp_path, "run", second_iterator, 4, accept=["values"])
    clock = clock_of(team)
    with pytest.raises(es.InexactRestart, match="beyond the script's 1 epochs"):
        train(team, tmp_path, "run", catching, accept=["values"])
    assert clock_of(team) == clock


@pytest.mark.parametrize("options, error", [({"accept": "data"}, TypeError), ({"accept": ["all"]}, es.InvalidArgument)])
def test_accept_takes_a_list_of_kinds(team, tmp_path, options, error):
    with pytest.raises(error, match="accept="):
        train(team, tmp_path, "run", None, **options)


def test_a_finished_run_recognizes_other_data_and_lets_it_grow(team, tmp_path):
    def epochs(data, count):
        def script(run, point):
            for _ in run.epochs(count):
                for ids in run.batches(data):
                    learn(run, ids)
            return run.step

        return train(team, tmp_path, "run", script)

    assert epochs(DataLoader(IDS, 12), 1) == epochs(DataLoader(IDS, 12), 1) == 2
    for data, count in ((IDS.flip(0), 1), (IDS.flip(0), 2), (IDS.repeat(2), 1), (IDS[:12], 2)):
        with pytest.raises(es.InexactRestart, match="has other data"):
            epochs(DataLoader(data, 12), count)
        assert team.jobs()[0]["workers"][0]["state"] == "done"
    assert epochs(DataLoader(IDS.repeat(2), 12), 2) == epochs(DataLoader(IDS.repeat(2), 12), 2) == 6


class Hashed(nn.Module):
    def __init__(self, seed, features, verbosity):
        super().__init__()
        self.table, self.verbosity, self.started = nn.Embedding(len(IDS), 3), verbosity, time.time()
        self.heads = nn.ModuleDict({name: nn.Linear(3, 1) for name in features})
        self.multiplier = random.Random(seed).randrange(1 << 20, 1 << 21)

    def forward(self, ids):
        rows = self.table(ids * self.multiplier % len(IDS))
        return self.heads["user"](rows) + 3 * self.heads["item"](rows).square()


def train_hashed(team, name, seed=0, features=("user", "item"), crash_at=None):
    torch.manual_seed(0)
    model = Hashed(seed, features, verbosity=crash_at or 0)
    with contextlib.suppress(Crash), est.Run(team, name, model, RULE, local=torch.optim.Adam) as run:
        for ids in run.batches(BATCHES * 2):
            if run.step == crash_at:
                raise Crash
            learn(run, ids, 0.01)
        return run.materialize()(IDS)


def test_another_hash_function_stops_and_another_order_of_layers_continues(team):
    train_hashed(team, "run", crash_at=3)
    with pytest.raises(es.InexactRestart, match=r"other values of model\.multiplier than"):
        train_hashed(team, "run", seed=1)
    assert torch.equal(train_hashed(team, "run", features=("item", "user")), train_hashed(team, "calm"))


class Saving(Meter):
    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


def test_a_restart_may_add_and_drop_kept_objects(team, tmp_path, capsys):
    def keeping(*names):
        def script(run, point):
            kept = {name: run.keep(Saving()) for name in names}
            for ids in run.batches(BATCHES * 2):
                point(), learn(run, ids)
                for one in kept.values():
                    one.count += 1
            return {name: one.count for name, one in kept.items()}

        return script

    train(team, tmp_path, "run", keeping("first"), 2), train(team, tmp_path, "run", keeping("second", "first"), 2)
    assert train(team, tmp_path, "run", keeping("second")) == {"second": 4}
    assert "has no place for the stored kept['first']" in capsys.readouterr().err


@pytest.mark.parametrize("seed", range(20))
def test_resizes_inside_a_loop_train_each_sample_once(seed):
    dice = random.Random(seed)
    start, count, trained, ranks = None, 0, [], 0
    for is_last in (False, False, True):
        ranks = dice.choice([one for one in (1, 2, 3, 4) if one != ranks])
        size = dice.randrange(1, 6)
        loaders = [
            DataLoader(range(120), size, sampler=DistributedSampler(range(120), ranks, at)) for at in range(ranks)
        ]
        if start is None:
            start = {"ranks": ranks, "order": resizing.order_of(loaders[0], ranks)}
        else:
            count, is_exact = resizing.continue_on(loaders[0], start, count, ranks)
            assert is_exact
        start.update(length=len(loaders[0]), batch_size=size)
        passes = [list(resizing.view_of(loader, start)) for loader in loaders]
        assert len(set(map(len, passes))) == 1
        end = None if is_last else count + dice.randrange(1, 3)
        trained += [int(sample) for batches in passes for batch in batches[count:end] for sample in batch]
        count = end
    # A rank whose last batch would be empty repeats a sample, as the sampler's own padding does.
    assert set(trained) == set(range(120)) and len(trained) < 120 + ranks
