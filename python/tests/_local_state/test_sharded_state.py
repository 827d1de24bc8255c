"""Only the first host keeps all of a sharded state, which still survives the loss of any one host."""

import os
import shutil
import tracemalloc
import warnings

import pytest
import torch
import torch.distributed as dist
from test_preemption import exit_codes, start, team  # noqa: F401
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor, Shard, init_device_mesh

import evershard as es
import evershard.torch as est
from evershard._local_state import table
from evershard._local_state.copies import Copies
from evershard._local_state.division import SHARD_BYTES_MIN, Division
from evershard.job import step_of

# ruff: noqa: F811

#: A shard takes 1 MB.
FLOATS = 250_000


def values_at(clock, rank):
    return {"shard": torch.arange(float(FLOATS + rank)) + 10 * clock + rank, "equal": torch.full((5000,), float(clock))}


def train(job, rank, home, hosts, until, leaves=False, can_share=True):
    """Each letter of `hosts` is a directory. Unless it `leaves`, the rank dies without an upload."""
    if not can_share:
        Copies.borrow = lambda *_: None
    kept, worker = nn.Module(), job.worker(rank)
    for key, value in values_at(0, rank).items():
        kept.register_buffer(key, value)
    tracemalloc.start()
    for clock in range(est.resume(worker, kept, directory=home / hosts[rank], mirror=False), until + 1):
        torch.testing.assert_close(dict(kept.state_dict()), values_at(clock, rank), rtol=0, atol=0)
        if clock < until:
            kept.load_state_dict(values_at(clock + 1, rank))
            worker.tick()
    # A restarted rank has read one partial copy and received another. The whole state has 6 MB or more.
    assert len(hosts) < 6 or hosts[rank] == hosts[0] or tracemalloc.get_traced_memory()[1] < 5.5e6
    if leaves and rank:
        worker.leave()
    dist.barrier()
    if leaves and not rank:
        worker.leave()
    os._exit(0)


def megabytes(home):
    """The sizes of each host's copies."""
    found = {host.name: [path.stat().st_size for path in host.glob("*/*")] for host in home.glob("?")}
    return {host: sorted({round(size / 1e6) for size in sizes if size}) for host, sizes in found.items()}


def test_other_hosts_keep_two_shards_and_any_one_host_may_be_lost(start, tmp_path):
    assert exit_codes(start(train, 6, "ABCDEF", 2)) == [0] * 6
    assert megabytes(tmp_path) == {"A": [6], "B": [2], "C": [1], "D": [1], "E": [1], "F": [1]}
    # The second loss comes before any new commit, and the ranks change their hosts.
    for lost, hosts, until in (("A", "GBCDEF", 2), ("G", "FEDCBH", 3), ("C", "FEDIBH", 4)):
        shutil.rmtree(tmp_path / lost)
        assert exit_codes(start(train, 6, hosts, until)) == [0] * 6
    assert megabytes(tmp_path) == {"F": [6], "E": [2], "D": [1], "I": [1], "B": [1], "H": [1]}


@pytest.mark.parametrize("can_share", [True, False])
def test_hosts_with_several_ranks_divide_the_first_hosts_shards(start, tmp_path, can_share):
    assert exit_codes(start(train, 5, "AABBC", 2, False, can_share)) == [0] * 5
    assert megabytes(tmp_path) == {"A": [5], "B": [3], "C": [2]}
    shutil.rmtree(tmp_path / "A")
    assert exit_codes(start(train, 5, "DDBBC", 3)) == [0] * 5


def lacks_a_shard(job, rank, home):
    with pytest.raises(es.LocalStateLost):
        est.resume(job.worker(rank), nn.Module(), directory=home / "DEC"[rank], mirror=False)
    os._exit(0)


def test_a_missing_shard_is_an_error_and_costs_no_other(start, tmp_path):
    assert exit_codes(start(train, 3, "ABC", 2)) == [0] * 3
    assert exit_codes(start(lacks_a_shard, 3)) == [0] * 3
    assert exit_codes(start(train, 3, "DBC", 3)) == [0] * 3


def test_ranks_that_leave_first_have_the_first_one_upload_and_leave_no_files(start, tmp_path):
    assert exit_codes(start(train, 3, "ABC", 2, True)) == [0] * 3
    assert not list(tmp_path.glob("?/*/*"))
    assert exit_codes(start(train, 3, "DEF", 3)) == [0] * 3


def fails_alone(job, rank, home):
    """The first rank dies, and the others raise."""
    kept = nn.Module()
    for key, value in values_at(1, rank).items():
        kept.register_buffer(key, value)
    with pytest.raises(InterruptedError), job.worker(rank) as worker:
        est.resume(worker, kept, directory=home / "ABC"[rank], mirror=False)
        worker.tick()
        dist.barrier()
        if not rank:
            os._exit(0)
        raise InterruptedError
    os._exit(0)


def test_a_host_keeps_its_partial_copy_while_the_cluster_lacks_the_state(start, tmp_path):
    assert exit_codes(start(fails_alone, 3)) == [0] * 3
    shutil.rmtree(tmp_path / "A")
    assert exit_codes(start(train, 3, "DBC", 2)) == [0] * 3


def rolls_back(job, rank, home, overlap):
    """The step that fails has changed the shard. With overlap, the last commit comes from the cluster."""
    table._ROWS_PER_CALL = 16
    model = nn.Sequential(nn.Embedding(4, 1))
    model.shard = nn.Parameter(DTensor.from_local(torch.zeros(FLOATS), init_device_mesh("cpu", (5,)), [Shard(0)]))
    options = {"local": torch.optim.SGD, "directory": home / "AAABB"[rank], "overlap": overlap, "mirror": False}
    with pytest.raises(InterruptedError), est.Run(job.cluster, "run", model, es.SGD(lr=0.1), **options) as run:
        for ids in run.batches([torch.arange(2)] * 3):
            run.model(ids).sum().backward()
            model.shard.detach().to_local().add_(rank + 1)
            if run.step == 2:
                step_of(run.optimizer.worker).drain()
                if not rank:
                    # After this upload, no other rank of its host reads the state for one.
                    joined = est.load(job.cluster, "run", plain()).shard
                    assert torch.equal(joined, torch.arange(2.0, 12, 2).repeat_interleave(FLOATS))
                dist.barrier()
                tracemalloc.start()
                raise InterruptedError
            run.optimizer.step()
            run.optimizer.zero_grad()
    assert (model.shard.to_local() == 2 * (rank + 1)).all()
    assert not rank or tracemalloc.get_traced_memory()[1] < 4e6
    dist.barrier()
    os._exit(0)


def plain():
    model = nn.Sequential(nn.Embedding(4, 1))
    model.shard = nn.Parameter(torch.zeros(5 * FLOATS))
    return model


@pytest.mark.parametrize("overlap", [False, True])
def test_a_rank_that_fails_returns_to_its_commit_without_reading_all_shards_into_memory(start, overlap):
    assert exit_codes(start(rolls_back, 5, overlap)) == [0] * 5


@pytest.mark.parametrize(("common", "version"), [(0, SHARD_BYTES_MIN - 1), (1 << 30, 1 << 20)])
def test_each_host_keeps_all_of_a_state_that_is_mostly_equal_or_small(common, version):
    division = Division(range(256), [common, *[version] * 256], [rank // 8 * 8 for rank in range(256)])
    assert division.kept_by(8) == list(range(256))


def train_with_zero(job, rank, home, until):
    def build():
        torch.manual_seed(0)
        return nn.Sequential(*(nn.Linear(200, 200) for _ in range(3)))

    def step(model, optimizer):
        model(torch.ones(200)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    warnings.simplefilter("ignore", es.StateWarning)
    ours, plain = build(), build()
    zero, adam = ZeroRedundancyOptimizer(ours.parameters(), torch.optim.Adam), torch.optim.Adam(plain.parameters())
    with job.worker(rank) as worker:
        for _ in range(est.resume(worker, ours, zero, directory=home / str(rank)), until):
            step(ours, zero)
            worker.tick()
        dist.barrier()
    for _ in range(until):
        step(plain, adam)
    torch.testing.assert_close(ours.state_dict(), plain.state_dict())
    os._exit(0)


def test_a_resize_moves_the_optimizer_state_of_zero_with_its_parameters(start):
    for ranks, until in ((2, 2), (3, 4), (2, 6)):
        assert exit_codes(start(train_with_zero, ranks, until)) == [0] * ranks
