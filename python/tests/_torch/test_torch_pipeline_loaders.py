"""A loop over `est.pipeline` sees the plain loop's batches and has its effects, with any loader."""

import array
import collections
import contextlib
import copy
import gc
import itertools
import multiprocessing
import random
import types
import warnings

import numpy as np
import pytest
import torch
from torch.utils import data
from torch.utils.data import DataLoader
from torch_models import learn

import evershard as es
import evershard.torch as est
from evershard._torch.compat import interpreter, preview

pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded", "ignore:This DataLoader will")

IDS = torch.arange(30)
BATCHES = list(IDS[:28].view(7, 4))


@pytest.fixture
def module(small, name):
    """Each row counts the steps that have used it."""
    return est.Embedding(table=small.create_table(name, 1, es.SGD(lr=1), es.Zeros()))


class World:
    """What a loader and the loop around it can share."""

    def __init__(self):
        torch.manual_seed(0), np.random.seed(0), random.seed(0)
        self.generator, self.steps, self.log = torch.Generator().manual_seed(1), 0, []

    def draw(self):
        draws = torch.rand(1).item(), torch.rand(1, generator=self.generator).item()
        self.log.append((*draws, np.random.rand(), random.random()))


def ids_of(batch):
    while not isinstance(batch, (torch.Tensor, np.ndarray)):
        batch = batch["ids"] if isinstance(batch, dict) else batch[-1]
    return torch.as_tensor(batch)


def observe(make, wrap, module):
    """Everything that three loops can see. The first two end with a `break`, near the start and near the end."""
    world = World()
    loader = make(world)
    wrapped = wrap(loader)
    for limit in (3, 6, 10):
        batches = iter(wrapped)
        world.draw()
        for _ in range(limit):
            try:
                batch = next(batches)
            except StopIteration:
                break
            except OSError as error:
                world.log.append(type(error))
                continue
            learn(module, (-module(ids_of(batch))).sum())
            world.steps += 1
            world.log.append((repr(batch), getattr(loader, "position", None)))
            world.draw()
        del batches
        world.draw()
    world.log.append(repr(next(iter(loader), None)))
    if getattr(loader, "persistent_workers", False):
        # Left to the garbage collector after an error, each worker takes five seconds to stop.
        loader._iterator._shutdown_workers()
    return world.log


class Samples(data.Dataset):
    def __len__(self):
        return 30

    def __getitem__(self, index):
        if index == 17:
            raise OSError("unreadable")
        return torch.tensor(index) + torch.randint(2, ())


class UnevenStream(data.IterableDataset):
    def __iter__(self):
        return iter(BATCHES[:5] if data.get_worker_info().id else BATCHES[5:])


class Curriculum(data.Sampler):
    def __init__(self, world):
        self.world = world

    def __iter__(self):
        return ((self.world.steps + at) % 30 for at in range(30))


class Reshuffled(list):
    def __iter__(self):
        random.shuffle(self)
        return super().__iter__()


class Stateful:
    position = 0

    def __iter__(self):
        while True:
            self.position += 1
            yield BATCHES[self.position % 7]

    def state_dict(self):
        return {"position": self.position}


class Flaky:
    """Continues after an error and after its end."""

    position = 0

    def __iter__(self):
        return self

    def __next__(self):
        self.position += 1
        if self.position in (5, 8):
            raise OSError if self.position == 5 else StopIteration
        return BATCHES[self.position % 7]


def logging(world):
    for batch in BATCHES * 3:
        world.log.append("read")
        yield batch


def delegating(world):
    world.log.append("start")
    yield from BATCHES * 3


def shuffled(dataset, world, **options):
    return DataLoader(dataset, 4, shuffle=True, generator=world.generator, **options)


PREVIEWED = {
    "list": lambda world: BATCHES,
    "list subclass": lambda world: Reshuffled(BATCHES),
    "iterator": lambda world: iter(BATCHES * 3),
    "tensor": lambda world: torch.stack(BATCHES),
    "array": lambda world: torch.stack(BATCHES).numpy(),
    "cycle": lambda world: itertools.cycle(BATCHES),
    "wrappers": lambda world: enumerate(zip(range(99), itertools.islice(itertools.cycle(BATCHES), 19))),
    "chain": lambda world: itertools.chain(BATCHES * 3, BATCHES),
    "yield from": delegating,
    "in order": lambda world: DataLoader(IDS.numpy(), 4, drop_last=True),
    "global generator": lambda world: DataLoader(data.TensorDataset(-IDS, IDS), 4, shuffle=True),
    "shared generator": lambda world: shuffled(data.Subset(IDS, range(29, 0, -1)), world),
    "dicts": lambda world: shuffled([{"ids": at, "name": "x"} for at in range(30)], world),
    "whole batches": lambda world: DataLoader(BATCHES, None, shuffle=True),
    "subset sampler": lambda world: DataLoader(IDS, 4, sampler=data.SubsetRandomSampler(range(2, 30))),
    "weighted sampler": lambda world: DataLoader(IDS, 4, sampler=data.WeightedRandomSampler(IDS + 1, 30)),
    "distributed sampler": lambda world: DataLoader(IDS, 2, sampler=data.DistributedSampler(IDS, 2, 1)),
    "workers": lambda world: DataLoader(Samples(), 4, num_workers=2, persistent_workers=True),
    "persistent workers": lambda world: shuffled(IDS, world, num_workers=1, persistent_workers=True),
    "workers with a curriculum": lambda world: DataLoader(IDS, 4, sampler=Curriculum(world), num_workers=1),
    "workers with streams": lambda world: DataLoader(UnevenStream(), None, num_workers=2, persistent_workers=True),
}
REFUSED = {
    "effects": logging,
    "previous step": lambda world: (BATCHES[world.steps % 7] for _ in range(99)),
    "private generator": lambda world: (torch.randint(30, (4,), generator=world.generator) for _ in range(99)),
    "late draw": lambda world: (batch + (at > 3 and random.randrange(9)) for at, batch in enumerate(BATCHES * 3)),
    "stateful": lambda world: Stateful(),
    "flaky": lambda world: Flaky(),
    "dataset": lambda world: DataLoader(Samples(), 4),
    "collate_fn": lambda world: DataLoader(IDS, 4, collate_fn=lambda ids: torch.stack(ids) + world.steps),
    "sampler": lambda world: DataLoader(IDS, 4, sampler=Curriculum(world)),
    "replacement": lambda world: DataLoader(IDS, 8, sampler=data.RandomSampler(IDS, True, 80, world.generator)),
}


@contextlib.contextmanager
def refusals():
    said = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        yield said
    said.extend(str(one.message) for one in caught if "pipeline" in str(one.message))


@pytest.mark.parametrize("kind", [*PREVIEWED, *REFUSED])
def test_batches_and_effects_are_those_of_the_plain_loop(module, calls, caplog, kind):
    caplog.set_level("INFO", "evershard")
    make = {**PREVIEWED, **REFUSED}[kind]
    expected = observe(make, lambda loader: loader, module)
    steps = calls.count("pull_many")
    calls.clear()
    with refusals() as said:
        assert observe(make, lambda loader: est.pipeline(module, loader), module) == expected
    assert not said
    if kind in PREVIEWED:
        # A step pulls in its turn at the start of a loop, after an error, and while the ids are being located.
        assert not caplog.messages and calls.count("pull_many") <= 4 + expected.count(OSError) < steps
    else:
        assert 1 <= len(caplog.messages) <= 3 and all("read_ahead=" in one for one in caplog.messages)
        assert calls.count("pull_many") == steps


def test_the_step_changes_the_batches_that_follow(module):
    def seen(wrap):
        batches, loader, found = [one.clone() for one in BATCHES], DataLoader(IDS.clone(), 2), []
        for step, ids in enumerate(itertools.chain(wrap(batches), wrap(loader))):
            rows = module(ids + 0)
            assert rows.flatten().tolist() == module.table.pull(ids).ravel().tolist()
            learn(module, (-rows).sum())
            found.append(ids.tolist())
            batches[(step + 1) % 7] += 1
            loader.dataset.add_(1)
            loader.batch_sampler.batch_size = 1 + step % 3
        return found

    assert seen(lambda loader: est.pipeline(module, loader)) == seen(lambda loader: loader)


@pytest.mark.parametrize("is_sampler", [False, True])
def test_a_loader_sees_the_previous_step_through_another_client(small, module, monkeypatch, is_sampler):
    waits, wait = [], small._deferred.wait
    monkeypatch.setattr(small._deferred, "wait", lambda: waits.append(wait()))
    with es.connect(small.endpoints) as other:

        def counts():
            for step in range(20):
                assert len(waits) == step == other.table(module.table.name).pull([0]).item()
                yield from [0]

        loader = DataLoader(IDS, None, sampler=counts()) if is_sampler else (IDS[at] for at in counts())
        for ids in est.pipeline(module, loader):
            learn(module, (-module(ids)).sum())


def test_a_break_closes_a_generator_at_once(module):
    closed = []

    def loader():
        try:
            yield from BATCHES
        finally:
            closed.append(True)

    gc.disable()
    try:
        for _ in est.pipeline(module, loader()):
            break
        assert closed
    finally:
        gc.enable()


def test_a_break_ends_the_pipeline_although_an_error_is_kept(module, calls):
    batches = iter(est.pipeline(module, Flaky()))
    with pytest.raises(OSError) as kept:
        list(batches)
    next(batches)
    del batches
    learn(module, module(IDS).sum())
    assert "push_many" in calls and kept.traceback


def test_workers_that_wait_for_the_step_do_not_block_the_loop(module, monkeypatch):
    monkeypatch.setattr(preview, "WORKER_WAIT_MAX", 0.05)
    requests = multiprocessing.get_context("fork").Queue()

    class Requested(data.IterableDataset):
        def __iter__(self):
            return (BATCHES[at] for at in iter(lambda: requests.get(timeout=60), 7))

    requests.put(0)
    seen = []
    for ids in est.pipeline(module, DataLoader(Requested(), None, num_workers=1, multiprocessing_context="fork")):
        seen.append(ids.tolist())
        requests.put(len(seen))
    assert seen == [one.tolist() for one in BATCHES]


def test_a_pipeline_passes_for_its_loader(module, calls):
    loader = DataLoader(IDS, 4, sampler=data.DistributedSampler(IDS, 2, 0))
    piped = est.pipeline(module, loader)
    piped.sampler.set_epoch(3)
    piped.note = "kept"
    assert isinstance(piped, DataLoader) and (len(piped), loader.sampler.epoch, loader.note) == (4, 3, "kept")
    assert est.pipeline(module, Stateful()).state_dict() == {"position": 0}
    assert not isinstance(est.pipeline(module, BATCHES), list) and not hasattr(est.pipeline(module, Flaky()), "__len__")
    # Lightning replaces the sampler this way.
    rebuilt = copy.copy(type(piped)(piped.dataset, batch_size=2, sampler=range(10, 30)))
    seen = [ids.tolist() for ids in rebuilt if module(ids) is not None]
    assert seen == IDS[10:].view(-1, 2).tolist() and calls.count("pull_many") == 2


@pytest.mark.parametrize(
    "make", [lambda: map(torch.clone, BATCHES * 3), Flaky, lambda: DataLoader(IDS, 4, collate_fn=torch.stack)]
)
def test_an_independent_loader_is_read_ahead_on_request(module, calls, make):
    def seen(wrap):
        loader, found = wrap(make()), []
        for limit in (3, 9, 9, 9):
            with contextlib.suppress(OSError):
                for ids in itertools.islice(loader, limit):
                    learn(module, (-module(ids)).sum())
                    found.append(ids.tolist())
            found.append("end")
        return found

    expected = seen(lambda loader: loader)
    steps = calls.count("pull_many")
    calls.clear()
    with refusals() as said:
        assert seen(lambda loader: est.pipeline(module, loader, read_ahead=True)) == expected
    assert not said and calls.count("pull_many") <= 8 < steps


class Slots:
    __slots__ = ("value",)

    def __init__(self, value):
        self.value = value


def nested(value):
    for _ in range(4):
        value = {"key": collections.deque([types.SimpleNamespace(value=Slots(value))])}
    return value


BUFFERS = {
    "column": lambda: (buffer := np.zeros(8, np.int16), buffer.reshape(4, 2)[:, 0]),
    "large": lambda: (buffer := np.zeros(1 << 19, np.int8), buffer),
    "objects": lambda: (buffer := [0], np.array([buffer, None], object)),
    "bfloat16": lambda: (buffer := torch.zeros(2, dtype=torch.bfloat16), buffer),
    "bytes": lambda: (buffer := bytearray(2), memoryview(buffer)),
    "array": lambda: (buffer := array.array("d", [0]), buffer),
    "list": lambda: (buffer := [0], nested(buffer)),
    "dict": lambda: (buffer := {0: 0}, nested(buffer)),
}


@pytest.mark.parametrize("kind", BUFFERS)
def test_reading_ahead_never_yields_an_overwritten_batch(module, kind):
    def loader(fresh):
        for step in range(6):
            if step <= fresh:
                buffer, batch = BUFFERS[kind]()
            buffer[0] = step
            made.append(buffer)
            yield batch

    def check(fresh):
        made.clear()
        for step, _ in enumerate(est.pipeline(module, loader(fresh), read_ahead=True)):
            assert made[step][0] == step

    made = []
    with pytest.warns(UserWarning, match="overwrites its previous batch"):
        check(fresh=0)
    with pytest.raises(RuntimeError, match="overwrote the current batch"):
        check(fresh=3)
    with refusals() as said:
        check(fresh=6)
    assert not said


def test_a_saved_position_is_never_read_past(module):
    loader = Stateful()
    with pytest.warns(UserWarning, match="saved position"):
        for step, _ in zip(range(5), est.pipeline(module, loader, read_ahead=True)):
            assert loader.state_dict() == {"position": step + 1}


def test_an_unknown_interpreter_loses_no_batch_and_waits_for_the_step(module, monkeypatch):
    class Counter(itertools.count):
        def __iter__(self):
            return self

    monkeypatch.setattr(interpreter, "IS_KNOWN", False)
    loader = est.pipeline(module, Counter(), read_ahead=True)
    assert [one for _ in range(2) for one in itertools.islice(loader, 4)] == list(range(8))
    assert not preview.is_inert(enumerate(BATCHES))


def test_bad_arguments(module):
    with pytest.raises(TypeError, match="read_ahead must be"):
        est.pipeline(module, BATCHES, read_ahead=2)
    with pytest.raises(TypeError, match="needs a Trainer"):
        est.pipeline_trainer(module, object())


def test_a_long_lookup_that_differs_from_its_prediction_in_one_id(module, calls):
    module.table.assign([1], np.ones((1, 1), np.float32))
    for step, ids in enumerate(est.pipeline(module, [torch.zeros(2048, dtype=torch.long)] * 6, staleness=1)):
        ids = ids.clone()
        ids[5] = step == 5
        assert module(ids).flatten().tolist() == ids.tolist()
    assert calls.count("pull_many") == 3
