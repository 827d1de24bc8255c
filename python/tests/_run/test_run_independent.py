"""`est.Run` with independent workers: what a restart keeps exact under each staleness."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from test_run import APART, IDS, ROWS, RULE, Crash, plain, step, team, train, weights  # noqa: F401
from test_run import with_two_loops as two_loops
from torch import nn

import evershard as es
import evershard.torch as est


def in_threads(cluster, work, *arguments):
    """Runs ``work(cluster, argument)`` for each argument at once, and again whenever it crashes."""

    def restarting(argument):
        while True:
            with contextlib.suppress(Crash), es.connect(cluster.endpoints, namespace=cluster.namespace) as own:
                return work(own, argument)

    pool = ThreadPoolExecutor(len(arguments))
    try:
        return [future.result(120) for future in [pool.submit(restarting, one) for one in arguments]]
    finally:
        for job in cluster.jobs():
            cluster.remove_job(job["name"])


def layers():
    head = nn.Linear(2, 1)
    nn.init.constant_(head.weight, 0.3), nn.init.zeros_(head.bias)
    return nn.Sequential(nn.Embedding.from_pretrained(torch.arange(2.0 * ROWS).view(-1, 2).sin(), False), head)


def test_one_worker_with_staleness_matches_pytorch_and_resumes(team, tmp_path):  # noqa: F811
    torch.testing.assert_close(train(team, tmp_path, "calm", two_loops, **APART), plain(two_loops))
    # This point follows the first epoch's last commit, so no push is repeated.
    assert train(team, tmp_path, "crashed", two_loops, 5, **APART) is None
    torch.testing.assert_close(train(team, tmp_path, "crashed", two_loops, **APART), plain(two_loops))


def test_synchronous_workers_restart_alone_and_match_pytorch(team, tmp_path):  # noqa: F811
    shares, crashes = [IDS.view(-1, 4)[:4], IDS.view(-1, 4)[2:]], set()

    def work(cluster, rank):
        options = {"distributed": False, "rank": rank, "workers": 2, "aggregate": "mean", "directory": tmp_path}
        with est.Run(cluster, name, layers(), RULE, dense=RULE, **options) as run:
            for _ in run.epochs(2):
                for ids in run.batches(shares[rank]):
                    run.model(ids).pow(2).mean().backward(), step(run)
                    if (rank, run.step) in crashes:
                        crashes.remove((rank, run.step))
                        raise Crash
            return run.step, weights(run.materialize())

    expected = layers()
    optimizer = torch.optim.SGD(expected.parameters(), lr=0.1)
    for ids in [*torch.cat(shares, 1)] * 2:
        expected(ids).pow(2).mean().backward(), optimizer.step(), optimizer.zero_grad()
    name = "calm"
    (_, calm), _ = in_threads(team, work, 0, 1)
    torch.testing.assert_close(calm, weights(expected))
    name, crashes = "crashed", {(0, 1), (1, 3), (0, 4), (1, 5), (0, 8)}
    for steps, trained in in_threads(team, work, 0, 1):
        assert steps == 8 and torch.equal(trained, calm) and not crashes


@pytest.mark.parametrize("staleness", [0, 1, None])
@pytest.mark.parametrize("is_leased", [False, True])
def test_a_restart_repeats_at_most_its_open_step(team, tmp_path, staleness, is_leased):  # noqa: F811
    """Training adds 1 to each sample's row. The workers have different numbers of batches."""
    table, repeated = team.create_table("counts", 1, es.SGD(lr=1.0), es.Zeros()), []
    leased = es.Partitions([range(at, at + 6) for at in range(0, ROWS, 6)], 2, collate=torch.tensor)
    first = threading.Lock()

    def work(cluster, rank):
        model, data = est.Embedding(table=cluster.table("counts")), IDS.view(-1, 2).tensor_split([3])[rank]
        options = {"staleness": staleness, "distributed": False, "rank": rank, "workers": 2, "directory": tmp_path}
        with est.Run(cluster, "run", model, **options) as run:
            for ids in run.batches(leased if is_leased else data):
                (-model(ids).sum()).backward(), step(run)
                if run.step == 2 and first.acquire(blocking=False):
                    repeated.extend(ids.tolist())
                    if staleness != 0:
                        model(ids)  # Waits for the push.
                    raise Crash
        return run.step

    assert sum(in_threads(team, work, 0, 1)) == ROWS // 2
    once_more = np.isin(IDS, repeated) * (staleness != 0)
    assert len(repeated) == 2 and table.pull(IDS)[:, 0].tolist() == (1 + once_more).tolist()


def test_the_launcher_gives_the_rank_and_the_staleness_bounds_it(team, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setenv("RANK", "1"), monkeypatch.setenv("WORLD_SIZE", "2")
    with est.Run(team, "run", layers(), RULE, directory=tmp_path, **APART) as run:
        assert (run.rank, run.world_size) == (1, 2) and not torch.distributed.is_initialized()
        for ids in run.batches([IDS] * 5):
            if run.step == 2:
                break
            run.model(ids).sum().backward(), step(run)
    (job,) = team.jobs()
    assert job["staleness"] == 2 and [one["clock"] for one in job["workers"]] == [0, 2]
