"""`sample_ids` and `frequencies` depend only on the table and the generator."""

import os
import sys

import forks
import hosts
import numpy as np
import pytest
import torch
from daily_models import Crash
from test_run import team  # noqa: F401
from torch import nn

import evershard as es
import evershard.torch as est
from evershard._torch.tables import Census, CountedSet

# ruff: noqa: F811
RULE = es.Adagrad(lr=0.1)
OPEN = {"unbounded": True, "initializer": es.Normal(std=0.1)}
TABLES = {
    "bounded": {},
    "unbounded": OPEN,
    "admitting": {**OPEN, "admission": es.Admission(filter_freq=2)},
    "expiring": {**OPEN, "admission": es.Admission(filter_freq=2), "eviction": es.Eviction(steps_to_live=3)},
    "bounded and expiring": {"initializer": es.Normal(), "eviction": es.Eviction(steps_to_live=7)},
}
BATCHES = list(torch.randint(60, (12, 9), generator=torch.Generator().manual_seed(0)))


def new_model():
    torch.manual_seed(int(os.environ.get("RANK", 0)))
    return nn.Sequential(nn.Embedding(60, 2, padding_idx=5, device="meta"), nn.Linear(2, 1))


def learn(run, ids):
    (run.model(ids) - 1).square().sum().backward()
    run.optimizer.step()
    run.optimizer.zero_grad()


def scanned(module):
    """The probability of each id below 60, and whether it is an item."""
    counts, is_item = np.ones(60), np.full(60, module.num_embeddings is not None)
    for ids, _, usage in module.table.scan(usage=True):
        counts[ids], is_item[ids] = 1 + usage.updates, True
    counts[5], is_item[5] = 1, False
    return counts / max(counts[is_item].sum(), 1), is_item


def test_a_counted_set_does_not_depend_on_its_history():
    dice, wanted = np.random.default_rng(0), {}
    pool = np.concatenate([np.arange(600), dice.integers(-(2**63), 2**63, 600)]).view(np.uint64)
    grown = CountedSet(pool[:0], pool[:0], pool[:0])
    for turn in range(40):
        added, removed = dice.choice(pool, 90, replace=False), dice.choice(pool, 30, replace=False)
        grown.add(added, turn % 3, turn)
        wanted.update({one: wanted.get(one, 0) + turn % 3 for one in added.tolist()})
        grown.remove(removed)
        wanted = {one: count for one, count in wanted.items() if one not in set(removed.tolist())}
    ids, counts = np.array([*wanted], np.uint64), np.array([*wanted.values()])
    assert grown.get(pool)[1].tolist() == [wanted.get(one, 0) for one in pool.tolist()]
    for is_counted, expected in ((False, ids), (True, ids.repeat(counts))):
        line = grown.at(np.arange(len(expected)), is_counted)
        assert sorted(line) == sorted(expected)
        assert (line == CountedSet(ids, counts, counts).at(np.arange(len(expected)), is_counted)).all()
    assert (len(grown), grown.total) == (len(ids), counts.sum())


@pytest.mark.parametrize("kind", ["bounded", "unbounded"])
def test_draws_follow_the_frequencies(team, kind):
    with est.Run(team, "shop", new_model(), RULE, local=torch.optim.Adam, convert=TABLES[kind]) as run:
        module = run.module[0]
        assert len(est.sample_ids(module, 7)) == (7 if kind == "bounded" else 0)
        for ids in run.batches([one // 2 for one in BATCHES]):
            learn(run, ids)
    shares, is_item = scanned(module)
    for model in (module, est.load(team, "shop", new_model())[0]):
        np.testing.assert_allclose(est.frequencies(model, torch.arange(60).view(6, 10)).flatten(), shares, rtol=1e-6)
    for by, expected in (("frequency", shares * is_item), ("uniform", is_item / is_item.sum())):
        drawn = est.sample_ids(module, 50_000, by=by, generator=torch.Generator().manual_seed(0))
        found = np.bincount(drawn, minlength=60) / len(drawn)
        np.testing.assert_allclose(found, expected, atol=0.004)
        assert not found[~is_item].any()


@pytest.mark.parametrize(("kind", "resident"), [*((kind, True) for kind in TABLES), ("expiring", False)])
@pytest.mark.parametrize("writes", [False, True])
def test_the_counts_follow_the_table_without_scans(team, monkeypatch, kind, resident, writes):
    scans, scan = [], Census._scan
    monkeypatch.setattr(Census, "_scan", lambda census: scans.append(1) or scan(census))
    options = {"local": torch.optim.Adam, "convert": TABLES[kind], "resident": resident, "harmless": ["*"]}
    with est.Run(team, "shop", new_model(), RULE, **options) as run:
        module = run.module[0]
        for _ in run.epochs(2):
            for ids in run.batches(BATCHES[: 5 if writes else None]):
                if writes:
                    module.weight.data[59 - ids[:2]] = 1
                np.testing.assert_allclose(est.frequencies(module, range(60)), scanned(module)[0], rtol=1e-6)
                learn(run, ids)
                if writes:
                    module.weight.data[ids[:2]] *= 2
        assert len(scans) == 1 or (writes and kind not in ("bounded", "unbounded"))
        module.table.remove(BATCHES[4])
        np.testing.assert_allclose(est.frequencies(module, range(60)), scanned(module)[0], rtol=1e-6)


def train(cluster, name, kind, crash_at=None, **options):
    """It draws in each step, and also once for a whole epoch."""
    with est.Run(cluster, name, new_model(), RULE, local=torch.optim.Adam, convert=TABLES[kind], **options) as run:
        module = run.module[0]
        for _ in run.epochs(2):
            shared = est.sample_ids(module, 2)
            for ids in run.batches(BATCHES[:6]):
                if run.step == crash_at:
                    raise Crash
                ids = torch.cat([(ids + run.rank) % 60, shared, est.sample_ids(module, 3, by="frequency")])
                (run.model(ids)[:, 0] - est.frequencies(module, ids).log()).logsumexp(0).backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
    with torch.no_grad():
        return run.module.eval()(torch.arange(60)).tolist()


@pytest.mark.parametrize("kind", ["bounded", "expiring"])
def test_a_restart_draws_the_same_ids(team, kind):
    expected = train(team, "shop", kind)
    with pytest.raises(Crash):
        train(team, "shop", kind, 4, fresh=True)
    with pytest.raises(Crash):
        train(team, "shop", kind, 9, resident=False)
    assert train(team, "shop", kind) == expected


def test_bad_calls_are_refused(team):
    with est.Run(team, "shop", new_model(), RULE, local=torch.optim.Adam) as run:
        module = run.module[0]
        for error, arguments, options in (
            (TypeError, (nn.Embedding(2, 2), 1), {}),
            (TypeError, (module, 1.5), {}),
            (ValueError, (module, -1), {}),
            (ValueError, (module, 1), {"by": "norm"}),
        ):
            with pytest.raises(error):
                est.sample_ids(*arguments, **options)
        for ids in run.batches(BATCHES[:1]):
            learn(run, ids)
            with pytest.raises(RuntimeError, match=r"before step\(\)"):
                est.frequencies(module, ids)


def main(endpoints, namespace, home):
    cluster = es.connect(endpoints, namespace=namespace)
    kinds = {"resident": {}, "stepwise": {"resident": False}, "sharded": {"distributed": "sharded"}}
    for name, options in kinds.items():
        options["directory"] = f"{home}/{os.environ['RANK']}"
        expected = train(cluster, name, "expiring", **options)
        with pytest.raises(Crash):
            train(cluster, name, "expiring", 9, fresh=True, **options)
        assert train(cluster, name, "expiring", **options) == expected


def test_ranks_draw_the_same_ids_after_a_restart(team, tmp_path):
    port = str(hosts.free_port())
    shared = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "GLOO_SOCKET_IFNAME": "lo"}
    ranks = [{**shared, "RANK": rank, "LOCAL_RANK": rank} for rank in "01"]
    arguments = [__file__, ",".join(team.endpoints), team.namespace, tmp_path]
    done = forks.run_together(arguments, ranks, 240, needs_all=True)
    assert [one.returncode for one in done] == [0, 0], "\n".join(one.stderr for one in done)


if __name__ == "__main__":
    main(*sys.argv[1:])
