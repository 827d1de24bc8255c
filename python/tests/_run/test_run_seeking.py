"""A restart skips the trained batches where it can, and otherwise says what reading them again costs."""

import itertools
import multiprocessing
import random
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from test_run import IDS, ROWS, Endless, backward, plain, step, team, train, weights  # noqa: F401
from torch.utils import data
from torch.utils.data import DataLoader

import evershard as es
from evershard._run.loaders import kept_iterator, replays, seeking
from evershard._run.loop import loop
from evershard._torch.data import batches

# ruff: noqa: F811

LOADED = multiprocessing.Value("i")


def count_load():
    with LOADED.get_lock():
        LOADED.value += 1


class Negatives(data.Dataset):
    """A sample is its index and a draw from each global generator, or from one of its own."""

    def __init__(self, own=None):
        self.own = own

    def __len__(self):
        return ROWS

    def __getitem__(self, index):
        count_load()
        worker, limit = data.get_worker_info(), 1 << 30
        assert worker is None or worker.dataset is self
        drawn = [int(torch.randint(limit, ())), np.random.randint(limit), (self.own or random).randrange(limit)]
        return torch.tensor([index, *drawn])


class Lazy:
    """A sampler that draws between the steps."""

    def __iter__(self):
        return (np.random.randint(ROWS) for _ in range(ROWS))


def recording(make, epochs=1, **options):
    """Returns the trained batches of all starts, and the weights."""

    def script(run, point):
        loader, LOADED.value, seen = make(), 0, vars(run).setdefault("state", {}).setdefault("seen", [])
        for _ in run.epochs(epochs):
            for batch in run.batches(loader, **options):
                ids = batch[0] if isinstance(batch, list) else batch
                point(), backward(run, ids % ROWS), step(run), seen.append(ids.flatten().tolist())
        return seen, weights(run.materialize()).tolist()

    return script


@pytest.mark.parametrize(
    "options, most",
    [
        ({"shuffle": True}, 2),
        ({"sampler": Lazy(), "batch_size": None}, 2),
        ({"shuffle": True, "num_workers": 2}, 8),
        ({"sampler": Lazy(), "num_workers": 1, "persistent_workers": True}, 7),
    ],
)
def test_a_restart_that_seeks_is_exact_and_loads_little(team, tmp_path, options, most):
    warnings.filterwarnings("ignore", "This DataLoader will create")
    script = recording(lambda: DataLoader(Negatives(), **options), 2, seek=True)
    calm = train(team, tmp_path, "calm", script)
    assert len({one for batch in calm[0] for one in batch[1:]}) == 2 * ROWS * 3, "no draw repeats"
    for crash_at in (1, 14, 9, 21):
        assert train(team, tmp_path, "run", script, crash_at) is None
    assert train(team, tmp_path, "run", script) == calm
    assert LOADED.value <= 3 + most


def test_the_draws_depend_on_the_seed_and_the_rank_but_not_on_the_workers():
    def drawn(seed=0, rank=0, **options):
        torch.manual_seed(seed)
        loader = DataLoader(Negatives(), 12, **options)
        seeds = seeking.seeds_for(loader, (0, 0, 0))
        found = torch.cat(list(seeking.begin(loader, seeds, rank, threading.get_ident())))[:, 1:]
        assert (torch.cat(list(loader))[:, 1:] != found).all(), "a pass of the script's own is not seeded"
        return found

    assert torch.equal(drawn(), drawn(num_workers=1, persistent_workers=True))
    assert (drawn() != drawn(seed=1)).all() and (drawn() != drawn(rank=1)).all()


def test_seeking_leaves_the_order_and_the_models_draws_alone(team, tmp_path):
    def make():
        return DataLoader(IDS, 8, shuffle=True, collate_fn=torch.stack)

    found = train(team, tmp_path, "run", recording(make, 2, seek=True))
    torch.testing.assert_close(found, plain(recording(make, 2)), atol=1e-5, rtol=0)


def test_the_option_may_come_and_go_inside_a_loop(team, tmp_path):
    for seek, crash_at in ((False, 10), (True, 10), (False, None)):
        script = recording(lambda: DataLoader(Negatives(), shuffle=True), seek=seek)
        found = train(team, tmp_path, "run", script, crash_at)
        assert LOADED.value <= 13
    assert sorted(batch[0] for batch in found[0]) == IDS.tolist()


@pytest.mark.parametrize("workers", [0, 1])
def test_tensors_are_skipped_without_the_option(team, tmp_path, monkeypatch, workers):
    read = data.TensorDataset.__getitem__
    monkeypatch.setattr(data.TensorDataset, "__getitem__", lambda *both: count_load() or read(*both))
    dataset = data.Subset(data.TensorDataset(IDS), range(ROWS))
    script = recording(lambda: DataLoader(dataset, shuffle=True, num_workers=workers))
    train(team, tmp_path, "run", script, 22)
    found = train(team, tmp_path, "run", script)
    assert LOADED.value <= 7
    torch.testing.assert_close(found, plain(script), atol=1e-5, rtol=0)


class Counter:
    def __init__(self):
        self.count = 0

    def randrange(self, _):
        self.count += 1
        return self.count


class Masking:
    """A collator with a generator of each kind."""

    def __init__(self, seed=0):
        self.sources = (np.random.default_rng(seed), np.random.RandomState(seed), torch.Generator().manual_seed(seed))

    def __call__(self, samples):
        modern, legacy, generator = self.sources
        limit = 1 << 30
        drawn = [modern.integers(limit), legacy.randint(limit), int(torch.randint(limit, (), generator=generator))]
        return torch.tensor([*samples, *drawn])


def with_closure():
    draw = random.Random(0).randrange
    return lambda samples: torch.tensor([*samples, *(draw(1 << 30) for _ in range(3))])


@pytest.mark.parametrize(
    "collator, options, read_ahead",
    [
        (Masking, {}, True),
        (Masking, {"num_workers": 1, "persistent_workers": True}, False),
        (with_closure, {"num_workers": 2}, False),
    ],
    ids=["ahead", "persistent", "workers"],
)
def test_a_collators_generators_give_the_same_numbers_after_a_restart(team, tmp_path, collator, options, read_ahead):
    def script(run, point):
        loader = DataLoader(range(ROWS), 3, collate_fn=collator(), **options)
        seen = run.state.setdefault("seen", [])
        for _ in run.epochs(2):
            point()
            for batch in run.batches(loader, seek=True, read_ahead=read_ahead):
                point(), backward(run, batch % ROWS), step(run), seen.append(batch[3:].tolist())
        return seen

    warnings.filterwarnings("ignore", "This DataLoader will create")
    calm = train(team, tmp_path, "calm", script)
    # Inside the first epoch, and before the second one's loop.
    for crash_at in (7, 3):
        assert train(team, tmp_path, "run", script, crash_at) is None
    assert train(team, tmp_path, "run", script) == calm
    assert len({one for batch in calm for one in batch}) == 2 * 8 * 3, "no draw repeats"


def test_a_collators_draws_depend_on_its_seed_but_not_on_the_workers():
    def drawn(seed, count=None, **options):
        torch.manual_seed(0)
        loader = DataLoader(range(4), 2, collate_fn=Masking(seed), **options)
        seeds = seeking.seeds_for(loader, (0, 0, 0))[:count]
        return torch.stack(list(seeking.begin(loader, seeds, 0, threading.get_ident())))[:, 2:]

    assert torch.equal(drawn(0), drawn(0, num_workers=1))
    assert (drawn(0) != drawn(1)).all()
    unseeded = Masking(0)
    assert drawn(0, count=4).tolist() == [unseeded([]).tolist() for _ in range(2)], "a loop of release 0.10.0"


def test_a_dataset_with_a_position_that_is_not_kept_is_refused(team, tmp_path):
    script = recording(lambda: DataLoader(Negatives(Counter())), seek=True)
    train(team, tmp_path, "run", script, 5, harmless=["*"])
    with pytest.raises(es.InexactRestart, match="another generator or a position of its own"):
        train(team, tmp_path, "run", script, harmless=["*"])


def test_data_that_cannot_seek_is_refused(team, tmp_path):
    def script(run, point):
        for loader in (iter([]), Endless(), DataLoader(data.ChainDataset([]))):
            with pytest.raises(es.InvalidArgument, match=r"cannot seek.*leased data"):
                run.batches(loader, seek=True)
        with pytest.raises(TypeError, match="seek must be True or False"):
            run.batches([], seek=1)
        for loader in ([IDS], es.Partitions([range(4)], 4)):
            for ids in run.batches(loader, seek=True):
                backward(run, ids), step(run), run.commit()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(list, run.batches(DataLoader(Negatives()), seek=True)).result(60)

    with pytest.raises(es.InvalidArgument, match="prefetcher's thread"):
        train(team, tmp_path, "run", script, commit="manual")


@pytest.mark.parametrize("workers, crash_at", [(0, 3), (1, 1), (1, 3)])
def test_a_loader_whose_state_lacks_its_workers_generators_is_reported(team, tmp_path, workers, crash_at):
    warnings.filterwarnings("ignore", module="torch")
    kind = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader
    script = recording(lambda: kind(Negatives(), 4, shuffle=True, num_workers=workers))
    train(team, tmp_path, "run", script, crash_at)
    if workers:
        with pytest.raises(es.InexactRestart, match=r"random generators of the workers.*seek=True"):
            train(team, tmp_path, "run", script)
    else:
        assert train(team, tmp_path, "run", script) == train(team, tmp_path, "calm", script)


@pytest.fixture
def slow_data(monkeypatch):
    """The clock advances by 20 s with each loaded sample."""
    for module in (batches, kept_iterator, loop, replays):
        monkeypatch.setattr(module, "monotonic", lambda: 20.0 * LOADED.value)


@pytest.mark.parametrize(
    "make, remedy",
    [
        (lambda: DataLoader(Negatives()), "pass seek=True"),
        (lambda: DataLoader(Negatives(), num_workers=1), "pass seek=True"),
        (lambda: map(Negatives().__getitem__, range(ROWS)), "leased data"),
    ],
)
def test_a_slow_replay_is_announced_once_and_shows_its_progress(team, tmp_path, capsys, slow_data, make, remedy):
    train(team, tmp_path, "run", recording(make), 10)
    assert "5 minutes" not in capsys.readouterr().err
    train(team, tmp_path, "run", recording(make))
    lines = capsys.readouterr().err.splitlines()
    assert any("replays its data: 1 of 10 batches, about" in line for line in lines)
    assert [remedy in line for line in lines if "over 5 minutes" in line] == [True]


def test_a_kept_iterator_counts_all_epochs_and_seeking_is_quiet(team, tmp_path, capsys, slow_data):
    def script(run, point):
        stream = run.keep(count_load() or IDS for _ in itertools.count())
        for _ in run.epochs(3):
            for ids in run.batches(stream, limit=8):
                point(), backward(run, ids), step(run)

    train(team, tmp_path, "seeking", recording(lambda: DataLoader(Negatives()), seek=True))
    assert "5 minutes" not in capsys.readouterr().err
    train(team, tmp_path, "run", script, 16)
    assert "replace the kept iterator" in capsys.readouterr().err
    train(team, tmp_path, "run", script, 0)
    assert "1 of 16 items of a kept iterator, about 0:05:00 left" in capsys.readouterr().err
