"""Data that is known not to repeat its order is refused before anything is stored."""

from concurrent.futures import ThreadPoolExecutor, as_completed
from multiprocessing.pool import ThreadPool

import pytest
import torch
from test_run import IDS, backward, step, team, train  # noqa: F401
from torch.utils.data import DataLoader

import evershard as es
from evershard._torch.compat.unordered import disorder_of

# ruff: noqa: F811
needs_option = pytest.mark.skipif(not hasattr(DataLoader([0]), "in_order"), reason="this PyTorch lacks in_order=")


@needs_option
def test_the_first_loop_raises_before_it_reads(team, tmp_path):
    def script(run, point):
        next(iter(run.batches(DataLoader(IDS, 8, num_workers=2, in_order=False))))

    with pytest.raises(es.InexactRestart, match=r"has in_order=False.*pass in_order=True"):
        train(team, tmp_path, "run", script)


def test_a_later_loop_raises_only_if_it_trains(team, tmp_path):
    def script(run, point):
        for ids in run.batches([IDS]):
            backward(run, ids), step(run)
        for trains in (False, True):
            for ids in run.batches(pool.imap_unordered(torch.clone, IDS.split(8))):
                (backward(run, ids), step(run)) if trains else evaluated.append(ids)

    evaluated = []
    with ThreadPool(2) as pool, pytest.raises(es.InexactRestart, match="imap_unordered"):
        train(team, tmp_path, "run", script)
    assert len(evaluated) == 3 and team.jobs()[0]["workers"][0]["clock"] == 2


@needs_option
@pytest.mark.parametrize("workers, in_order", [(0, False), (1, False), (2, True), (2, False)])
def test_only_several_workers_can_change_the_order(workers, in_order):
    nodes = pytest.importorskip("torchdata.nodes")
    stateful = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader
    options = {"num_workers": workers, "in_order": in_order}
    mapped = nodes.ParallelMapper(nodes.IterableWrapper(IDS), torch.clone, **options)
    loaders = [DataLoader(IDS, **options), stateful(IDS, **options), nodes.Loader(nodes.Batcher(mapped, 2))]
    assert [disorder_of(one) is not None for one in loaders] == [(workers, in_order) == (2, False)] * 3


def test_the_search_runs_none_of_the_datas_code_and_ends():
    class Hostile:
        def __getattribute__(self, name):
            assert name == "__class__"
            return Hostile

    cycle = Hostile()
    cycle.dataset = cycle
    with ThreadPoolExecutor(1) as pool:
        assert "as_completed" in disorder_of(as_completed([pool.submit(int)]))[0]
        assert [disorder_of(one) for one in (cycle, [IDS], IDS, pool.map(int, "1"))] == [None] * 4
