"""A run keeps the values that its script changes, so a restart anywhere has the result of an undisturbed run."""

import argparse
import builtins
import collections
import copy
import dataclasses
import datetime
import decimal
import enum
import functools
import hashlib
import importlib
import itertools
import math
import random
import sys
import types
from itertools import islice

import forks
import hosts
import numpy as np
import pytest
import torch
from test_run import IDS, step, team, train, weights  # noqa: F401
from torch import nn
from torch.utils.data import DataLoader, Dataset, Sampler, TensorDataset

from evershard._local_state.table import StateTable
from evershard._run.values import blobs
from evershard._torch.compat import reductions
from evershard.errors import InexactRestart

# ruff: noqa: F811
BATCHES = IDS.split(8)


def learn(run, ids, scale=1.0):
    (scale * run.model(torch.as_tensor(ids) % len(IDS)).square().mean()).backward()
    step(run)


def counters(run, point):
    """Numbers and flags, in variables, a closure, a configuration and a layer."""

    def advance():
        nonlocal seen
        seen += 1

    seen, has_decayed, options = 0, False, {"rate": 1.0, "step": 0, "name": "ranker"}
    run.module[2].scale = 1.0
    for _ in run.epochs(3):
        for ids in run.batches(BATCHES):
            if options["step"] >= 2 and not has_decayed:
                has_decayed = True
                options["rate"] /= 2
            learn(run, ids, options["rate"] * run.module[2].scale / (1 + seen)), point()
            options["step"] += 1
            run.module[2].scale *= 0.9
            advance()
    return seen, options


class Phase(enum.Enum):
    WARM = 1
    MAIN = 2


@dataclasses.dataclass
class Meter:
    total: float = 0.0
    count: int = 0


Line = collections.namedtuple("Line", "epoch mean")


def one_epoch(run, point, meter, first):
    losses, window = [], collections.deque(maxlen=2)
    for ids in run.batches(BATCHES):
        loss = run.model(ids).square().mean()
        loss.backward(), step(run), point()
        meter.total += loss.item()
        meter.count += 1
        losses.append(loss.detach()), window.append(first + meter.count)
    point()
    return sum(losses).item() / len(losses), list(window), loss.item()


def reports(run, point):
    """What an epoch collects, also in a function of its own."""
    history, phase, by_name = [], Phase.WARM, collections.defaultdict(list)
    for epoch in run.epochs(3):
        meter = Meter()
        found = one_epoch(run, point, meter, len(history))
        history.append(Line(epoch, meter.total / meter.count))
        by_name[f"train/{phase.name}"].append(found)
        phase = Phase.MAIN
    return history, dict(by_name)


def best_model(run, point):
    best, best_model, best_head = math.inf, None, run.module[2]
    for epoch in run.epochs(3):
        for ids in run.batches(BATCHES):
            learn(run, ids), point()
        if (score := abs(epoch - 1)) < best:
            best, best_model, best_head = score, run.materialize(), copy.deepcopy(run.module[2])
            best_state = copy.deepcopy(run.module[2].state_dict())
    return weights(best_model, best_head).tolist(), best_state["bias"].tolist()


def further_optimizer(run, point):
    critic, temperature = nn.Linear(1, 1), nn.Parameter(torch.ones(()))
    optimizer = torch.optim.Adam([*critic.parameters(), temperature], lr=0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0, growth_interval=2)
    shadow = [one.detach().clone() for one in run.module[2].parameters()]
    for _ in run.epochs(2):
        for ids in run.batches(BATCHES):
            scaler.scale(temperature * critic(run.model(ids)).square().mean()).backward()
            scaler.step(run.optimizer), scaler.step(optimizer), scaler.update(), scheduler.step(), point()
            run.optimizer.zero_grad(), optimizer.zero_grad()
            for average, weight in zip(shadow, run.module[2].parameters()):
                average.data.lerp_(weight.data, 0.5)
    return weights(critic).tolist(), temperature.item(), scaler.get_scale(), [one.tolist() for one in shadow]


class Stateful(nn.Module):
    def __init__(self):
        super().__init__()
        self.hidden = None
        self.register_buffer("seen", torch.zeros(()), persistent=False)

    def forward(self, value):
        if not hasattr(self, "first"):
            self.first = value.detach().abs().mean()
        self.hidden = value.mean() + (0 if self.hidden is None else self.hidden.detach() / 2)
        self.seen += 1
        return self.hidden / self.first / self.seen


def attributes_of_the_first_step(run, point):
    layer = Stateful()
    for _ in run.epochs(2):
        for ids in run.batches(BATCHES):
            layer(run.model(ids)).backward(), step(run), point()


class Noisy(Dataset):
    def __init__(self, dice):
        self.dice, self.reads = dice, 0

    def __len__(self):
        return len(IDS)

    def __getitem__(self, index):
        self.reads += 1
        return index + int(self.dice.integers(3)) + self.reads // 5


class Turning(Sampler):
    def __init__(self):
        self.order = IDS.tolist()

    def __iter__(self):
        self.order.append(self.order.pop(0))
        return iter(self.order)


def data_with_a_state(run, point):
    """The dataset and the loop share a generator."""
    dice = np.random.default_rng(1)
    loader, others = DataLoader(Noisy(dice), 8, sampler=Turning()), itertools.count(3)
    for _ in run.epochs(3):
        for ids in run.batches(loader):
            learn(run, ids + int(dice.integers(9)) + next(others)), point()
        point()


def data_of_each_epoch(run, point):
    """The views share their memory with `IDS`, which no restart may change."""
    batches, holder, view = list(BATCHES), types.SimpleNamespace(loader=None), IDS[:4]
    for epoch in run.epochs(3):
        random.shuffle(batches)
        dice = random.Random(epoch)
        extra = view.sum()
        view = IDS[epoch + 1 : epoch + 5]
        holder.loader = DataLoader(batches, None)
        for ids in run.batches(holder.loader):
            learn(run, ids + dice.randrange(9) + view[0] + extra), point()
        point()
    return IDS.tolist()


def views_that_are_replaced(run, point):
    """The third tensor of a place may have the id of the first."""
    source = IDS.clone()
    window, pair = source[:8], [source[8:16], source[16:]]
    for _ in run.epochs(2):
        for ids in run.batches(BATCHES):
            learn(run, ids + window + pair[0]), point()
            for _ in range(2):
                window, pair[0] = window.roll(1), pair[0].roll(1)
    return source.tolist()


def another_object(run, point):
    first, second = functools.partial(torch.roll, shifts=1), functools.partial(torch.add, other=5)
    transform = first
    for epoch in run.epochs(3):
        for ids in run.batches(BATCHES):
            learn(run, transform(ids)), point()
        if epoch == 0:
            transform = second


def plain_epochs(run, point):
    """A restart repeats the code after each finished loop."""
    offset, means = 0, []
    for day in range(3):
        losses = []
        for ids in run.batches([ids + offset for ids in BATCHES]):
            learn(run, ids), point()
            offset += 1
            losses.append(offset + day)
        means.append(sum(losses) / len(losses))
        point()
    return means


def two_loops_in_an_epoch(run, point):
    totals = []
    for _ in run.epochs(2):
        count = 0
        for ids in run.batches(BATCHES):
            learn(run, ids), point()
            count += int(ids[0]) + 1
        for ids in run.batches([ids + 54 // count for ids in BATCHES[:2]]):
            learn(run, ids), point()
            count += 1
        totals.append(count)
    return totals


def bar(batches):
    yield from batches


def counts_of_wrappers(run, point):
    seen = []
    for number, epoch in enumerate(run.epochs(3), 1):
        for index, ids in enumerate(islice(bar(run.batches(IDS.split(4))), 4), start=10):
            learn(run, ids), point(), seen.append((number, epoch, index))
        for count, (ids, weight) in enumerate(zip(run.batches(BATCHES), [1, 2, 3]), run.step):
            learn(run, ids, weight), point(), seen.append(count if run.step - count != 1 else weight)
    return seen


def counts_of_a_library(run, point):
    """A library looks up `enumerate` in its own module, and a compiler expects the real one in the script's."""
    seen = []
    for _ in run.epochs(2):
        assert (enumerate, zip, islice) == (builtins.enumerate, builtins.zip, sys.modules["itertools"].islice)
        for index, (ids, weight) in builtins.enumerate(map(Line, run.batches(BATCHES), range(1, 9))):
            learn(run, ids, weight), point(), seen.append((index, weight))
    return seen


def slices_of_one_loop(run, point):
    batches, sizes = iter(run.batches(IDS.split(3))), []
    while some := list(itertools.islice(batches, 1)):
        learn(run, some[0]), point(), sizes.append(len(some))
    return sizes


def flag_of_the_last_step(run, point):
    count, is_done = 0, False
    for _ in run.epochs(9):
        for ids in run.batches(BATCHES):
            learn(run, ids), point()
            count += 1
            if count == 4:
                is_done = True
                break
        point()
        if is_done:
            break
    return count


def parameter_group(run, point):
    """The variable of the loop over the groups lasts, as it does in a notebook."""
    for epoch in run.epochs(3):
        if epoch == 1:
            for group in run.optimizer.param_groups:
                group["lr"] /= 2
        for ids in run.batches(BATCHES):
            if epoch == 2:
                group["lr"] *= 0.9
            learn(run, ids), point()
    return group["lr"]


def dates_and_records(run, point):
    """The clock's reading is part of a list, and no timer."""
    day, times, price = datetime.date(2030, 1, 31), [], decimal.Decimal("0.5")
    counts, labels = np.zeros(3, [("seen", "i8"), ("mean", "f4", 2)]), np.array([None, "warm", 0], object)
    for epoch in run.epochs(2):
        for ids in run.batches(BATCHES):
            learn(run, ids + day.day), point()
            day += datetime.timedelta(days=1)
            counts["seen"][run.batch] += day.day
            labels[2] += 1
        price *= 3
        now = datetime.datetime.now(datetime.timezone.utc)
        times.append((now, now.isoformat(), now - now, np.datetime64(day), epoch + 1j))
    return day, price, counts.tobytes(), labels.tolist(), [(at.isoformat() == text, *rest) for at, text, *rest in times]


def functions_with_a_state(run, point):
    def make_total():
        total = 0

        @torch.no_grad()
        def add(value):
            nonlocal total
            total += value
            return total

        return add

    def count(seen=[]):  # noqa: B006
        count.calls = getattr(count, "calls", 0) + 1
        seen.append(count.calls)
        return sum(seen)

    add = make_total()
    for ids in run.batches(BATCHES * 2):
        learn(run, ids + add(2) + count()), point()


def shared_objects(run, point):
    phases, totals = [], {}
    for epoch in run.epochs(2):
        for ids in run.batches(BATCHES):
            if not run.batch:
                meter, total = Meter(), torch.zeros(2000)
                phases.append([meter, meter])
                totals[epoch] = total
            meter.count += 1
            total += 1
            learn(run, ids), point()
    return [(one.count, one is other) for one, other in phases], [one[0].item() for one in totals.values()]


def order_of_a_set(run, point):
    waiting, taken = {at * at * 37 for at in range(60)}, []
    for ids in run.batches(BATCHES * 2):
        taken += [waiting.pop() for _ in range(9)]
        waiting.add(taken[-1] + 1)
        learn(run, ids), point()
    return taken, list(waiting)


def what_an_epoch_sums_or_makes(run, point):
    """A gradient, a module that the model lacks, and a distribution from the model's scores."""
    weight, average = nn.Parameter(torch.ones(())), None
    optimizer = torch.optim.SGD([weight], lr=0.1)
    for _ in run.epochs(2):
        with torch.no_grad():
            hard = torch.distributions.Categorical(logits=9 * run.model(IDS).flatten())
        for ids in run.batches(BATCHES):
            learn(run, ids + hard.sample((8,)), weight), point()
        optimizer.step(), optimizer.zero_grad()
        average = average or torch.optim.swa_utils.AveragedModel(nn.Sequential(copy.deepcopy(run.module[2]), nn.Tanh()))
        average.update_parameters(run.module[2])
    return weight.item(), weights(average).tolist(), average(torch.ones(3)).item()


def frames_and_sparse_matrices(run, point):
    pandas, sparse = pytest.importorskip("pandas"), pytest.importorskip("scipy.sparse")
    scores, samples = pandas.DataFrame({"error": []}), pandas.DataFrame({"weight": np.ones(24), "kind": "warm"})
    pairs, holder = sparse.csr_array(np.eye(3)), types.SimpleNamespace(samples=samples)
    for epoch in run.epochs(2):
        files = pandas.Series([hashlib.sha256(bytes(epoch)).hexdigest()])
        for ids in run.batches(BATCHES):
            learn(run, ids, float(holder.samples["weight"].sum() / 24 + pairs.sum() + len(files))), point()
            samples.loc[run.batch, "weight"] /= 2
            pairs.data[run.batch] /= 2
        scores.loc[pandas.Timestamp(2030, 1, 1 + epoch, tz="UTC")] = [run.step / 7]
        samples["level"] = pandas.Categorical([epoch, None] * 12)
        samples["count"] = pandas.array([epoch, None] * 12, "Int64")
    return [(one.to_csv(), str(one.dtypes)) for one in (scores, samples)], pairs.toarray().tolist()


def deleted_attribute(run, point):
    holder = types.SimpleNamespace(boost=2.0)
    for ids in run.batches(BATCHES * 2):
        learn(run, ids, getattr(holder, "boost", 1.0)), point()
        if run.step == 1:
            del holder.boost


def cycles(run, point):
    """One is the data of all epochs."""
    others, data = itertools.cycle(IDS.split(7)), itertools.cycle(IDS.split(5))
    for _ in run.epochs(3):
        for ids in run.batches(data, limit=3):
            learn(run, torch.cat([ids, next(others)])), point()
        point()


def value_from_before_an_error(run, point):
    last = 0
    for _ in run.epochs(2):
        for ids in run.batches(BATCHES):
            try:  # noqa: SIM105
                last = run.step // (run.batch - 1)
            except ZeroDivisionError:
                pass
            learn(run, ids + last), point()


KINDS = [dates_and_records, functions_with_a_state, shared_objects, order_of_a_set, what_an_epoch_sums_or_makes]
KINDS += [value_from_before_an_error, cycles, deleted_attribute]
SCRIPTS = [
    *KINDS,
    frames_and_sparse_matrices,
    counters,
    reports,
    best_model,
    further_optimizer,
    attributes_of_the_first_step,
    data_with_a_state,
]
SCRIPTS += [data_of_each_epoch, another_object, plain_epochs, two_loops_in_an_epoch, counts_of_wrappers]
SCRIPTS += [slices_of_one_loop, flag_of_the_last_step, views_that_are_replaced, parameter_group, counts_of_a_library]


def with_weights(script):
    return lambda run, point: (script(run, point), weights(run.materialize()).tolist())


@pytest.mark.parametrize("script", SCRIPTS)
def test_a_restart_at_each_point_is_exact(team, tmp_path, capsys, script):
    expected, crashed = train(team, tmp_path, "calm", with_weights(script)), set()
    results = (train(team, tmp_path, "run", with_weights(script), crashed, harmless=["crashed"]) for _ in range(60))
    assert next(filter(None, results)) == expected and len(crashed) > 3
    assert "cannot keep" not in (said := capsys.readouterr().err) and "no place" not in said


@pytest.mark.parametrize("script", KINDS)
def test_each_kind_of_value_survives_a_stepwise_restart(team, tmp_path, script):
    script = with_weights(script)
    assert train(team, tmp_path, "run", script, 4, resident=False) is None
    assert train(team, tmp_path, "run", script, resident=False) == train(team, tmp_path, "calm", script)


def test_a_teacher_that_collects_unused_gradients_is_not_stored(team, tmp_path, capsys):
    def script(run, point):
        teacher, count = nn.Linear(1, 1), 0
        for ids in run.batches(BATCHES):
            teacher(run.model(ids)).mean().backward(), step(run), point()
            count += len(ids)

    train(team, tmp_path, "run", script, 2), train(team, tmp_path, "run", script)
    assert "run 'run' has restored count\n" in capsys.readouterr().err


def test_a_module_that_the_loop_imports_keeps_its_values(team, tmp_path, monkeypatch):
    def script(run, point):
        for ids in run.batches(BATCHES):
            import late_tally

            learn(run, ids), point()
            late_tally.steps += 1
        return late_tally.steps, late_tally.limit

    monkeypatch.syspath_prepend(tmp_path)
    finders, results = list(sys.meta_path), []
    for limit, crash_at in ((5, 2), (50, None)):
        (tmp_path / "late_tally.py").write_text(f"steps, limit = 0, {limit}")
        results.append(train(team, tmp_path, "run", script, crash_at))
        del sys.modules["late_tally"]
    assert results == [None, (3, 50)] and sys.meta_path == finders


@pytest.mark.parametrize("is_late", [False, True])
def test_a_module_that_is_named_model_keeps_its_values(team, tmp_path, monkeypatch, is_late):
    def script(run, point):
        source = None if is_late else importlib.import_module("model")
        for ids in run.batches(BATCHES):
            import model

            learn(run, ids), point()
            model.calls += 1
        return (source or model).calls, hasattr(run.module, "calls")

    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "model.py").write_text("calls = 0")
    results = []
    for crash_at in (2, None):
        results.append(train(team, tmp_path, "run", script, crash_at))
        del sys.modules["model"]
    assert results == [None, (3, False)]


@pytest.mark.parametrize("maker", ["os:getcwd", "builtins:print", "pandas:read_pickle", "pandas:HDFStore"])
def test_a_stored_value_can_name_only_a_class_of_plain_data(maker):
    pytest.importorskip(maker.partition(":")[0])
    with pytest.raises(reductions.Unsupported):
        reductions.build(reductions.Reduction(maker, []), None)


def test_without_the_values_a_restart_differs(team, tmp_path):
    script = with_weights(counters)
    train(team, tmp_path, "run", script, 4, harmless=["*"])
    assert train(team, tmp_path, "run", script, harmless=["*"]) != train(team, tmp_path, "calm", script)


def test_a_restart_names_what_it_has_restored_in_one_line(team, tmp_path, capsys):
    train(team, tmp_path, "run", counters, 4), train(team, tmp_path, "run", counters)
    (line,) = [line for line in capsys.readouterr().err.splitlines() if "restored" in line]
    names = {"seen", "has_decayed", "options['rate']", "options['step']", "model[2].scale"}
    assert set(line.removeprefix("run 'run' has restored ").split(", ")) == names


def test_a_function_that_logs_its_locals_keeps_its_values_and_that_log(team, tmp_path):
    def script(run, point, *names, rate=0.5):
        logged = types.SimpleNamespace(config=locals())
        count = 0
        for ids in run.batches(BATCHES):
            count += 1
            learn(run, ids), point()
        return count, sorted(logged.config)

    train(team, tmp_path, "run", script, 2, harmless=["logged"])
    found = train(team, tmp_path, "run", script, harmless=["logged"])
    assert found == (len(BATCHES), ["names", "point", "rate", "run"])


def test_a_function_that_saves_its_locals_restarts_exactly_or_stops(team, tmp_path):
    def script(run, point):
        config = locals()
        count = 0
        for ids in run.batches(BATCHES):
            count += 1
            learn(run, ids), point()
        return count, sorted(config)

    if sys.version_info >= (3, 13):
        train(team, tmp_path, "run", script, 2)
        assert train(team, tmp_path, "run", script) == (len(BATCHES), ["point", "run"])
        return
    with pytest.raises(InexactRestart, match=r"cannot read the variables of script\(\).*write dict"):
        train(team, tmp_path, "run", script)
    train(team, tmp_path, "spared", script, 2, harmless=["script"])
    assert train(team, tmp_path, "spared", script, harmless=["script"])[1] == ["point", "run"]


def test_data_that_only_moves_to_shared_memory_is_not_stored(team, tmp_path, capsys):
    """A loader moves its dataset there when it starts workers without a fork, which is the default from Python 3.14."""

    def script(run, point):
        data = TensorDataset(torch.arange(4000)[1:], torch.ones(3999, dtype=torch.uint8))
        counts = torch.zeros(4000)
        for ids in run.batches(BATCHES):
            for one in (*data.tensors, counts):
                one.share_memory_()
            learn(run, ids), point()
            counts.data[0] += 1
        return counts[0].item()

    assert [train(team, tmp_path, "run", script, at) for at in (2, None)] == [None, 3]
    assert "run 'run' has restored counts\n" in capsys.readouterr().err


def test_an_edited_script_keeps_its_settings_and_hears_of_values_without_a_place(team, tmp_path, capsys):
    def script(run, point):
        count, dropped, options = 0, 0, argparse.Namespace(limit=2, count=0, old=0)
        for _ in run.epochs(3):
            for ids in run.batches(BATCHES):
                count, dropped = count + 1, dropped + 1
                options.count, options.old = count, count
                point(), learn(run, ids)

    train(team, tmp_path, "run", script, 4)

    def script(run, point):
        count, added, options = 0, 10, argparse.Namespace(limit=5, count=0)
        for _ in run.epochs(3):
            for ids in run.batches(BATCHES):
                count, added = count + 1, added + 1
                options.count += 1
                learn(run, ids)
        return count, added, vars(options)

    assert train(team, tmp_path, "run", script) == (9, 15, {"limit": 5, "count": 9})
    assert "has no place for the stored dropped, options.old" in capsys.readouterr().err


def test_a_metric_that_collects_samples_is_kept(team, tmp_path):
    def script(run, point):
        auroc = run.module[2].auroc = pytest.importorskip("torchmetrics").AUROC("binary")
        for ids in run.batches([ids for _ in range(7) for ids in IDS.split(4)]):
            learn(run, ids), point(), auroc((ids + run.step) % 7 / 7, ids % 2)
        return auroc.compute().item(), len(auroc.preds)

    assert [train(team, tmp_path, "run", script, at) for at in (3, 35)] == [None, None]
    assert train(team, tmp_path, "run", script) == train(team, tmp_path, "calm", script)


def large_values(run, point):
    losses, best, counts = [at / 7 for at in range(20_000)], None, np.zeros(50_000)
    for epoch in run.epochs(3):
        for ids in run.batches(IDS.split(1)):
            learn(run, ids), point()
            losses.extend([run.step / 3] * 40)
        best = {"weight": torch.full((40_000,), float(epoch))} if epoch < 2 else best
        counts[1000 + epoch] += 1
    return losses, best["weight"].sum().item(), counts.nonzero()[0].tolist()


@pytest.mark.parametrize("resident", [True, False])
def test_large_values_are_stored_once_and_removed_when_they_change(team, tmp_path, monkeypatch, resident):
    put, remove, live = StateTable.put_all, StateTable.remove, set()

    def putting(table, rank, parts, skips_present):
        live.update(parts), put(table, rank, parts, skips_present)

    def removing(table, rank, *stored):
        live.difference_update(stored), remove(table, rank, *stored)

    monkeypatch.setattr(blobs, "_CHANCE_SECONDS", 0.1), monkeypatch.setattr(blobs, "_PAUSE_FACTOR", 0)
    monkeypatch.setattr(StateTable, "put_all", putting), monkeypatch.setattr(StateTable, "remove", removing)
    options = {"harmless": ["live"], "resident": resident}
    expected = train(team, tmp_path, "calm", large_values, **options)
    assert 850_000 > sum(one.size for one in live) > 150_000, "only the last commit and its marks name blocks"
    assert train(team, tmp_path, "run", large_values, 46, **options) is None
    assert train(team, tmp_path, "run", large_values, **options) == expected


def test_a_new_stage_starts_the_values_again(team, tmp_path):
    assert train(team, tmp_path, "run", counters)[0] == train(team, tmp_path, "run", counters, stage="more")[0] == 9


def test_a_look_runs_none_of_the_scripts_code_and_keeps_nothing_alive(team, tmp_path):
    def script(run, point):
        def fail(*_):
            calls.append(True)

        traps = {f"__{name}__": fail for name in ("getattr", "eq", "len", "iter", "reversed", "getitem", "bool")}
        traps.update(dict.fromkeys(("items", "keys", "values", "getstate", "state_dict", "load_state_dict"), fail))
        bases = (object, list, dict, tuple, set, collections.deque, random.Random, Dataset)
        held = [base.__new__(type("Trap", (base,), traps)) for base in bases]
        buffer, growing = torch.ones(3), torch.zeros(2000)
        storage = torch.multiprocessing.reductions.StorageWeakRef(buffer.untyped_storage())
        for ids in run.batches(BATCHES):
            learn(run, ids)
            growing.resize_(2000 + 100 * run.step).zero_()
            if run.step == 2:
                del buffer
                assert storage.expired()
        return len(held)

    calls = []
    assert train(team, tmp_path, "run", script) == 8 and not calls


RANKS = """
import sys, torch
import evershard as es, evershard.torch as est

endpoints, namespace, directory, epochs = sys.argv[1:]
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Embedding(4, 1), torch.nn.Linear(1, 1))
losses, best, data = [0.5] * 2000, None, [torch.arange(4)] * 22
cluster = es.connect(endpoints, namespace=namespace)
with est.Run(cluster, "run", model, es.SGD(lr=0.1), local=torch.optim.SGD, directory=directory) as run:
    for epoch in run.epochs(int(epochs)):
        for ids in run.batches(data):
            run.model(ids).sum().backward()
            run.optimizer.step()
            losses.append(run.rank + run.step)
        if epoch < 2:
            best = torch.full((20_000,), float(epoch))
assert losses == [0.5] * 2000 + [run.rank + step for step in range(1, run.step + 1)] and best.sum() == 20_000
"""


def test_each_rank_gets_its_values_back_after_the_ranks_have_removed_unused_ones(team, tmp_path):
    (tmp_path / "train.py").write_text(RANKS)
    for _ in range(2):
        place = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(hosts.free_port())}
        arguments = [tmp_path / "train.py", ",".join(team.endpoints), team.namespace, tmp_path, 3]
        done = forks.run_together(arguments, [{**place, "RANK": str(rank)} for rank in range(2)])
        assert [one.returncode for one in done] == [0, 0], done[0].stderr + done[1].stderr
