"""A run names the values that change and that a restart would reset, and says nothing of a sound script."""

import collections
import contextlib
import copy
import dataclasses
import functools
import gc
import itertools
import random
import re
import time
import traceback
import types
import weakref

import numpy as np
import pytest
import torch
from test_run import APART, IDS, RULE, Crash, backward, new_model, sgd, step, team, weights  # noqa: F401
from torch import nn
from torch.optim.lr_scheduler import LambdaLR, SequentialLR, StepLR
from torch.utils.data import DataLoader, Dataset, DistributedSampler, Sampler, Subset

import evershard.torch as est
from evershard._run.values import census, unkept

# ruff: noqa: F811
BATCHES = IDS.split(4)


@pytest.fixture
def start(team, tmp_path):
    def open_run(model=None, name="run", **options):
        return est.Run(team, name, model or new_model(), RULE, **{"local": sgd, "directory": tmp_path, **options})

    return open_run


def names_in(text):
    assert "cannot look" not in text
    lists = re.findall(r"does not keep (.*?)(?: and \d+ more)?, so", text)
    return [name for found in lists for name in found.split(", ")]


def learn(run, ids):
    backward(run, ids)
    step(run)


class Noisy(Dataset):
    def __init__(self):
        self.dice = np.random.default_rng(1)

    def __len__(self):
        return len(IDS)

    def __getitem__(self, index):
        return (index + int(self.dice.integers(3))) % len(IDS)


class Turning(Sampler):
    def __init__(self):
        self.passes = 0

    def __iter__(self):
        self.passes += 1
        return iter(IDS.roll(self.passes).tolist())


class Masking:
    """Stands for a collator of a library, which creates its generator at its first call."""

    __module__ = "json"
    generator = calls = None

    def __init__(self):
        self.generator, self.calls = None, 0

    def __call__(self, ids):
        self.calls += 1
        self.generator = self.generator or torch.Generator()
        return torch.stack(ids) * torch.randint(2, (len(ids),), generator=self.generator)


@dataclasses.dataclass
class Patience:
    __slots__ = ("left",)
    left: int


class Saving:
    def __init__(self):
        self.count, self.dice = 0, random.Random(0)

    def state_dict(self):
        return {"count": self.count, "dice": self.dice.getstate()}

    def load_state_dict(self, state):
        self.count = state["count"]


def attribute_of_a_layer(start):
    net = new_model()
    net[2].scale = 1.0
    with start(net) as run:
        for ids in run.batches(BATCHES):
            learn(run, ids)
            net[2].scale *= 0.9


def buffer_that_is_not_saved(start):
    model = new_model()
    model.register_buffer("seen", torch.zeros(3), persistent=False)
    model.register_buffer("saved", torch.zeros(3))
    with start(model) as run:
        for ids in run.batches(BATCHES):
            learn(run, ids)
            model.seen += 1
            model.saved += 1


def hidden_state(start):
    hidden = torch.zeros(4, 1)
    with start() as run:
        for ids in run.batches(BATCHES):
            hidden = run.model(ids) + hidden.detach()
            hidden.sum().backward()
            step(run)


def average_through_data(start):
    with start() as run:
        teacher = nn.Sequential(nn.Linear(3, 1))
        for ids in run.batches(BATCHES):
            learn(run, ids)
            teacher[0].weight.data.lerp_(run.module[2].weight.data, 0.1)


def sum_of_an_epoch(start):
    with start() as run:
        for epoch in run.epochs(2):
            rate, losses = 0.1**epoch, []
            for ids in run.batches(BATCHES):
                learn(run, ids)
                losses.append(rate)


def early_stopping(start):
    patience, finished = Patience(3), 0
    with start() as run:
        for epoch in run.epochs(4):
            for ids in run.batches(BATCHES):
                learn(run, ids)
            patience.left -= epoch == 2
            finished += 1


def late_counter(start):
    rare = collections.Counter(hits=0)
    with start() as run:
        for ids in run.batches(BATCHES * 3):
            learn(run, ids)
            rare["hits"] += run.step == 12


def parts_of_a_loader(start):
    loader = DataLoader(Subset(Noisy(), range(24)), 4, sampler=Turning())
    with start() as run:
        for _ in run.epochs(2):
            for ids in run.batches(loader):
                learn(run, ids)


def collator_of_a_library(start):
    loader = DataLoader(IDS, 4, collate_fn=Masking())
    with start() as run:
        for _ in run.epochs(1):
            for ids in run.batches(loader):
                learn(run, ids)


def make_collator():
    dice = random.Random(0)
    return functools.partial(lambda ids, scale: torch.stack(dice.sample(ids, 2)) * scale, scale=1)


def closure_of_a_collator(start):
    loader = DataLoader(IDS, 4, collate_fn=make_collator())
    with start() as run:
        for _ in run.epochs(1):
            for ids in run.batches(loader):
                learn(run, ids)


def data_of_several_loops(start):
    loader = DataLoader(Noisy(), 4)
    with start() as run:
        for _ in range(2):
            for ids in run.batches(loader):
                learn(run, ids)


def iterators(start):
    others, stream = iter(DataLoader(IDS, 2)), (BATCHES[at % 6] for at in itertools.count())
    with start() as run:
        for _ in run.epochs(2):
            for ids in run.batches(stream, limit=3):
                learn(run, torch.cat([ids, next(others)]))


def object_with_a_state(start):
    helper = Saving()
    with start() as run:
        for ids in run.batches(BATCHES):
            learn(run, ids)
            helper.count += helper.dice.randrange(1, 3)


def order_in_place(start):
    order = list(range(1000))
    with start() as run:
        for _ in run.epochs(2):
            random.shuffle(order)
            for ids in run.batches(BATCHES):
                learn(run, ids)


def second_phase(start):
    with start() as run:
        for ids in run.batches(BATCHES):
            size = len(ids) + run.step
            learn(run, ids)
        counts = np.zeros(24)
        for ids in run.batches(BATCHES):
            size = len(ids) + run.step
            learn(run, ids)
            counts[ids] += size


class Fitter:
    def __init__(self):
        self._updates = 0

    def fit(self, start):
        with start() as self.run:
            for ids in self.run.batches(BATCHES):
                learn(self.run, ids)
                self._updates += 1


UNSOUND = [
    (attribute_of_a_layer, ["net[2].scale"], 'run.state["scale"] = net[2].scale'),
    (buffer_that_is_not_saved, ["model.seen"], 'model.register_buffer("seen", model.seen)'),
    (hidden_state, ["hidden"], 'run.state["hidden"] = hidden'),
    (average_through_data, ["teacher"], "run.keep(teacher)"),
    (sum_of_an_epoch, ["losses"], 'run.state["losses"] = losses'),
    (early_stopping, ["finished", "patience.left"], 'run.state["left"] = patience.left'),
    (late_counter, ["rare"], 'run.state["rare"] = rare'),
    (parts_of_a_loader, ["loader.dataset.dataset.dice", "loader.sampler.passes"], "keep(loader.dataset.dataset.dice)"),
    (collator_of_a_library, ["loader.collate_fn.generator"], "run.keep(loader.collate_fn.generator)"),
    (closure_of_a_collator, ["dice"], "run.keep(dice)"),
    (data_of_several_loops, ["loader.dataset.dice"], "run.keep(loader.dataset.dice)"),
    (iterators, ["others", "stream"], "stream = run.keep(stream)"),
    (object_with_a_state, ["helper"], "run.keep(helper)"),
    (order_in_place, ["order"], 'run.state["order"] = order'),
    (second_phase, ["counts"], 'run.state["counts"] = counts'),
    (lambda start: Fitter().fit(start), ["self._updates"], 'run.state["_updates"] = self._updates'),
]


@pytest.mark.parametrize("script, names, line", UNSOUND, ids=[one[0].__name__ for one in UNSOUND])
def test_a_value_that_a_restart_would_reset_is_named(start, capsys, monkeypatch, script, names, line):
    monkeypatch.setattr(unkept, "_TIME_SHARE", 1)
    script(start)
    said = capsys.readouterr().err
    assert sorted(names_in(said)) == names and line in said, said


def keeps_everything(start):
    dice, order, helper = np.random.default_rng(0), torch.Generator().manual_seed(0), Saving()
    loader, shuffle, inner = DataLoader(IDS, 4, shuffle=True, generator=order), random.shuffle, helper.dice
    with start() as run:
        first = LambdaLR(run.optimizer, lambda at: 0.9**at)
        scheduler = SequentialLR(run.optimizer, [first, StepLR(run.optimizer, 1)], [3])
        state, group, weight = run.state, run.optimizer.param_groups[-1], run.module[2].weight
        state["losses"] = losses = []
        average, stream = run.keep(copy.deepcopy(run.module[2])), run.keep(at for at in itertools.count())
        run.keep(dice), run.keep(helper)
        for _ in run.epochs(3):
            for ids in run.batches(loader):
                learn(run, ids), scheduler.step(), shuffle([1, 2, 3]), next(stream)
                losses.append(dice.random() + inner.random() + group["lr"])
                average.weight.data.lerp_(weight.data, 0.5)
                helper.count += 1


def derives_from_the_epoch(start):
    epoch, model = -1, new_model()
    loader = DataLoader(IDS, 4, sampler=DistributedSampler(IDS, 1, 0))
    model.epoch, model.phase, model.cache = 0, "none", None

    def scaled(ids):
        return ids * (rate > 0)

    with start(model) as run:
        for epoch in run.epochs(3):
            rate, dice = 0.5**epoch, random.Random(epoch)
            model.epoch, model.phase = epoch, "train"
            for ids in run.batches(scaled(ids).roll(dice.randrange(9)) for ids in loader):
                model.cache = torch.ones(3) if model.cache is None else model.cache
                learn(run, ids)
            model.phase = "test"


def replays_its_one_loop(start):
    loader = DataLoader(Noisy(), 4)
    with start() as run:
        for ids in run.batches(loader):
            learn(run, ids)


def loops_by_itself(start):
    scale = 1.0
    with start() as run:
        for day in range(3):
            scale *= 0.5
            for ids in run.batches([one.roll(day) for one in BATCHES]):
                size = scale * run.step
                learn(run, ids * (size >= 0))


def creates_an_attribute(start):
    log = types.SimpleNamespace()
    with start() as run:
        for _ in range(2):
            for ids in run.batches(BATCHES):
                learn(run, ids)
                log.last = run.step


def has_leftovers(start):
    model = new_model()
    ids, logged_at = BATCHES[3], time.time()
    loss = model(ids).sum()
    for name in ("first", "second"):
        with start(name=name) as run:
            for ids in run.batches(BATCHES):
                loss = run.model(ids).sum()
                loss.backward()
                step(run)
                number, logged_at = loss.item(), time.time()
    return number, logged_at


def normalizes_a_weight(start):
    model = new_model()
    model[2] = nn.utils.spectral_norm(model[2])
    with start(model, overlap=True) as run:
        for _ in run.epochs(2):
            for ids in run.batches(BATCHES):
                learn(run, ids)


def shares_its_layers(start):
    with start(**APART) as run:
        for _ in run.epochs(3):
            for group in run.optimizer.param_groups:
                group["lr"] *= 0.9
            for ids in run.batches(BATCHES):
                learn(run, ids)


def subclasses_an_embedding(start):
    class Scaled(nn.Embedding):
        def forward(self, ids):
            return 2 * super().forward(ids)

    with start(nn.Sequential(Scaled(24, 3), nn.Linear(3, 1)), convert={"subclasses": True}) as run:
        for _ in run.epochs(2):
            for ids in run.batches(BATCHES):
                learn(run, ids)


@pytest.mark.parametrize(
    "script",
    [
        keeps_everything,
        derives_from_the_epoch,
        replays_its_one_loop,
        loops_by_itself,
        creates_an_attribute,
        has_leftovers,
        normalizes_a_weight,
        shares_its_layers,
        subclasses_an_embedding,
    ],
)
def test_a_sound_script_gets_no_message(start, capsys, monkeypatch, script):
    monkeypatch.setattr(unkept, "_TIME_SHARE", 1)
    script(start)
    assert capsys.readouterr().err == ""


def annealing(start, name="run", crash_at=None, is_kept=False, **options):
    model, dice = new_model(), np.random.default_rng(0)
    model.heat = 1.0
    with contextlib.suppress(Crash), start(model, name, **options) as run:
        if is_kept:
            run.state["heat"] = model.heat
            run.keep(dice)
        for ids in run.batches(BATCHES):
            if run.step == crash_at:
                raise Crash
            heat = run.state["heat"] if is_kept else model.heat
            (heat * dice.random() * run.model(ids)).sum().backward()
            step(run)
            (run.state if is_kept else vars(model))["heat"] *= 0.5
        return weights(run.materialize())


def test_the_lines_of_the_one_message_make_a_restart_exact(start, capsys):
    expected = annealing(start, "calm")
    said = capsys.readouterr().err
    assert said.count("does not keep") == 1 and 'run.state["heat"] = model.heat' in said and "run.keep(dice)" in said
    annealing(start, "lost", crash_at=3)
    assert not torch.equal(annealing(start, "lost"), expected)
    capsys.readouterr()
    annealing(start, "kept", crash_at=3, is_kept=True)
    assert torch.equal(annealing(start, "kept", is_kept=True), expected)
    assert names_in(capsys.readouterr().err) == []


@pytest.mark.parametrize(
    "harmless, names", [(["dice"], {"model.heat"}), (["model", "di"], {"dice"}), (["*.heat"], {"dice"}), (["*"], set())]
)
def test_a_harmless_value_is_left_out_and_the_weights_are_the_same(start, capsys, harmless, names):
    marked = annealing(start, "marked", harmless=harmless)
    assert set(names_in(capsys.readouterr().err)) == names
    assert torch.equal(marked, annealing(start))


@pytest.mark.parametrize("harmless", ["dice", None, [1]])
def test_harmless_takes_a_list_of_names(start, harmless):
    with pytest.raises(TypeError, match="harmless= takes a list of names"):
        start(harmless=harmless)


def test_a_message_stays_short(start, capsys):
    values = types.SimpleNamespace(**{f"value{at}": 0 for at in range(100)})
    with start() as run:
        for ids in run.batches(BATCHES):
            learn(run, ids)
            vars(values).update(dict.fromkeys(vars(values), run.step))
    said = capsys.readouterr().err
    assert "and 95 more" in said and len(said.splitlines()) == 7


def test_a_look_runs_none_of_the_scripts_code(start, capsys):
    calls = []

    def trap(name):
        """Other parts of the run search the heap."""
        return lambda *args, **kwargs: calls.extend(
            (name, one.name) for one in traceback.extract_stack() if one.filename == unkept.__file__
        )

    names = ["getattr", "getattribute", "eq", "hash", "len", "iter", "reversed", "getitem", "repr", "bool"]
    traps = {f"__{name}__": trap(name) for name in names}
    traps.update({name: trap(name) for name in ("items", "keys", "values", "getstate", "get_state", "tobytes")})
    traps.update({name: property(trap(name)) for name in ("__class__", "__dict__", "shape", "dataset")})
    traps["__torch_function__"] = classmethod(trap("function"))
    meta = type("Meta", (type,), {f"__{name}__": trap(name) for name in ("eq", "hash", "getattr")})
    bases = (object, list, dict, tuple, set, collections.deque, int, float, str, random.Random, nn.Module, Dataset)
    kinds = [type("Trap", (base,), traps) for base in bases]
    held = types.SimpleNamespace(**{f"a{at}": base.__new__(kind) for at, (base, kind) in enumerate(zip(bases, kinds))})
    held.with_meta = meta("WithMeta", (), {})()
    held.array = np.zeros(3).view(type("Trap", (np.ndarray,), traps))
    held.tensor = torch.zeros(3).as_subclass(type("Trap", (torch.Tensor,), traps))
    held.iterator = type("Trap", (), {**traps, "__next__": trap("next")})()
    held.stateful = type("Trap", (), {**traps, "state_dict": trap("save"), "load_state_dict": trap("load")})()
    held.count = 0
    with start() as run:
        for _ in run.epochs(2):
            for ids in run.batches(BATCHES):
                learn(run, ids)
                held.count += 1
    assert calls == []
    assert names_in(capsys.readouterr().err) == ["held.count"]


def test_a_look_accepts_any_tensor_and_changes_none(start, capsys):
    with torch.inference_mode():
        inferred = torch.ones(2)
    growing, count = torch.ones(2), 0
    odd = types.SimpleNamespace(inferred=inferred, meta=torch.ones(2, device="meta"), sparse=torch.eye(2).to_sparse())
    vars(odd).update(half=torch.ones(900).bfloat16(), flag=torch.tensor(True), empty=torch.ones(0, 2))
    vars(odd).update(turned=torch.eye(3).T[1:], wave=torch.ones(2, dtype=torch.cfloat).conj(), lazy=nn.LazyLinear(2))
    vars(odd).update(nan=float("nan"), nans=torch.full((2,), torch.nan), objects=np.array([None]))
    with start() as run:
        for ids in run.batches(BATCHES):
            learn(run, ids)
            count += 1
    growing.resize_(100)
    assert names_in(capsys.readouterr().err) == ["count"]


def test_a_look_keeps_no_value_alive_and_leaves_a_saved_locals_alone(start):
    def script():
        buffer = torch.ones(3)
        gone = weakref.ref(buffer)
        with start() as run:
            for ids in run.batches(BATCHES):
                learn(run, ids)
                if run.step == 4:
                    del buffer
                    assert gone() is None

    def saving_locals(rate=0.1):
        options = locals()
        with start(name="other") as run:
            for ids in run.batches(BATCHES):
                learn(run, ids)
        return set(options)

    gc.disable()
    try:
        script()
    finally:
        gc.enable()
    assert saving_locals() == {"rate", "start"}


def test_the_work_of_a_look_does_not_grow_with_the_data(start, monkeypatch):
    def count_offers(size):
        offers = itertools.count()
        offer = census.Census._offer
        held = [[Patience(1)] * size, {at: [] for at in range(size)}, [[[at] for at in range(size)]] * size]
        with monkeypatch.context() as patch, start(name=f"run{size}") as run:
            patch.setattr(census.Census, "_offer", lambda *args: (next(offers), offer(*args)))
            for ids in run.batches(BATCHES[:2]):
                learn(run, ids)
        del held
        return next(offers)

    assert 0 < count_offers(100_000) <= count_offers(100)


def test_many_short_epochs_get_few_looks(start, monkeypatch):
    looks = []
    look = unkept.Unkept._census
    monkeypatch.setattr(unkept.Unkept, "_census", lambda *args, **kwargs: looks.append(1) or look(*args, **kwargs))
    monkeypatch.setattr(unkept, "_TIME_SHARE", 0)
    with start() as run:
        for _ in run.epochs(50):
            for ids in run.batches(BATCHES[:1]):
                learn(run, ids)
    assert 8 <= len(looks) <= 9


def test_a_loop_whose_start_had_no_look_does_not_name_its_temporaries(start, capsys, monkeypatch):
    monkeypatch.setattr(unkept, "_TIME_SHARE", 0)
    with start() as run:
        for _ in range(4):
            for ids in run.batches(BATCHES[:1]):
                learn(run, ids)
        count = 0
        for ids in run.batches(BATCHES):
            monkeypatch.setattr(unkept, "_TIME_SHARE", 1)
            learn(run, ids)
            doubled = 2 * run.step
            count += doubled
    assert names_in(capsys.readouterr().err) == ["count"]
