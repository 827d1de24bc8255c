"""A run resumes exactly with accelerate's loaders, TorchRec's optimizers and torchmetrics.

The test for two ranks runs this file on each of them.
"""

import functools
import os
import sys
import warnings

import accelerate
import forks
import pytest
import torch
import torch.distributed as dist
import torchmetrics
from test_run import IDS, ROWS, assert_resumes, backward, new_model, step, team, train, weights  # noqa: F401
from test_run_commits import ahead, prefetching
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader, Dataset, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

import evershard as es

# ruff: noqa: F811

OPTIONS = [{}, {"use_stateful_dataloader": True}, {"use_seedable_sampler": True}, {"dispatch_batches": True}]


class Counted(IterableDataset):
    """Has a state."""

    at = 0

    def __iter__(self):
        while self.at < ROWS:
            self.at += 1
            yield IDS[self.at - 1]
        self.at = 0

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


def prepared(options, data=IDS, size=8, passes=2):
    def script(run, point):
        config = accelerate.DataLoaderConfiguration(**options)
        loader = DataLoader(IDS, size, shuffle=True) if data is IDS else DataLoader(data(), size)
        loader = accelerate.Accelerator(cpu=True, dataloader_config=config).prepare(loader)
        for _ in run.epochs(2):
            for _ in range(passes):
                for ids in run.batches(loader):
                    point(), backward(run, ids), step(run)
                point()
        return weights(run.materialize())

    return script


@pytest.fixture(autouse=True)
def foreign_warnings(team):
    warnings.filterwarnings("ignore", module="torch")
    warnings.simplefilter("error", es.EvershardWarning)


@pytest.mark.parametrize("options", OPTIONS)
def test_a_prepared_loader_resumes(team, tmp_path, options):
    assert_resumes(team, tmp_path, prepared(options), gaps=[1] * 16)


@pytest.mark.parametrize("dispatches", [False, True])
def test_a_prepared_loader_that_draws_for_its_next_batch_resumes(team, tmp_path, dispatches):
    class Noisy(Dataset):
        def __len__(self):
            return len(IDS)

        def __getitem__(self, at):
            return IDS[at] * torch.randint(2, ())

    assert_resumes(team, tmp_path, prepared({"dispatch_batches": dispatches}, Noisy, passes=1), gaps=[3, 1, 2, 3])


@pytest.mark.parametrize("dispatches", [False, True])
def test_a_prepared_loader_continues_from_its_datasets_state(team, tmp_path, dispatches):
    options = {"use_stateful_dataloader": True, "dispatch_batches": dispatches}
    assert_resumes(team, tmp_path, prepared(options, Counted, passes=1), gaps=[1] * 8)


@pytest.mark.parametrize(
    "make",
    [
        lambda: StatefulDataLoader(IDS, 6, shuffle=True),
        lambda: StatefulDataLoader(Counted(), 6, num_workers=1),
        lambda: accelerate.Accelerator(cpu=True).prepare(DataLoader(IDS, 6, shuffle=True)),
    ],
)
def test_a_loader_that_was_read_ahead_resumes_with_manual_commits(team, tmp_path, make):
    assert_resumes(team, tmp_path, prefetching(make, ahead), gaps=[4] * 8, commit="manual", overlap=True)


def test_prepared_loaders_resume_on_two_ranks(team, tmp_path):
    names = {"GLOO_SOCKET_IFNAME": "lo", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
    environments = [{**names, "RANK": rank, "LOCAL_RANK": rank} for rank in "01"]
    done = forks.run_together([__file__, ",".join(team.endpoints), team.namespace, tmp_path], environments)
    assert not any(one.returncode for one in done), "".join(one.stderr for one in done)


def main(endpoints, namespace, home):
    warnings.simplefilter("error", es.EvershardWarning)
    dist.init_process_group("gloo", f"file://{home}/store", rank=int(os.environ["RANK"]), world_size=2)
    cluster = es.connect(endpoints, namespace=namespace)
    for at, options in enumerate(OPTIONS):
        script = prepared(options, size=4)
        calm = train(cluster, home, f"calm{at}", script)
        for crash_at in (2, 4, 3, 1, None):
            dist.barrier()
            found = train(cluster, home, f"crashed{at}", script, crash_at)
        assert torch.equal(found, calm), options
    os._exit(0)


def keyed(parameters, kind=torch.optim.Adam, prefix=""):
    from torchrec.optim import KeyedOptimizerWrapper

    named = {f"{prefix}{at}": one for at, one in enumerate(parameters)}
    return KeyedOptimizerWrapper(named, functools.partial(kind, lr=0.1))


def warmed(optimizer):
    from torchrec.optim.warmup import WarmupOptimizer, WarmupStage

    return WarmupOptimizer(optimizer, [WarmupStage(max_iters=4, value=0.1)], lr=0.1)


def combined(*optimizers):
    from torchrec.optim import CombinedOptimizer

    return CombinedOptimizer(list(optimizers))


def clipped(optimizer):
    from torchrec.optim.clipping import GradientClipping, GradientClippingOptimizer

    return GradientClippingOptimizer(optimizer, GradientClipping.NORM, max_gradient=0.1)


def scheduled(run, point):
    scheduler = ExponentialLR(run.optimizer, 0.8)
    for ids in run.batches(IDS.split(6)):
        point(), backward(run, ids), step(run), scheduler.step()
    return weights(run.materialize())


@pytest.mark.parametrize(
    "local",
    [
        keyed,
        lambda some: keyed(some, torch.optim.Adagrad),
        lambda some: clipped(keyed(some[1:])),
        lambda some: warmed(keyed(some[1:])),
        lambda some: combined(warmed(keyed(some[1:2])), keyed(some[2:], prefix="b")),
    ],
)
def test_an_optimizer_of_torchrec_resumes(team, tmp_path, local):
    pytest.importorskip("torchrec")
    calm = train(team, tmp_path, "calm", scheduled, local=local)
    assert torch.equal(assert_resumes(team, tmp_path, scheduled, calm, local=local), calm)
    assert not torch.equal(train(team, tmp_path, "run", scheduled, local=local, stage="next"), calm)


@pytest.mark.parametrize(
    "local, match",
    [
        (lambda some: warmed(keyed(some)), "cannot reach both the tables and the layers"),
        (lambda some: warmed(combined(keyed(some[1:]))), "lacks part of its state"),
    ],
)
def test_what_torchrec_leaves_out_is_reported(team, tmp_path, local, match):
    pytest.importorskip("torchrec")
    with pytest.raises(RuntimeError, match=match):
        train(team, tmp_path, "run", scheduled, local=local)


def test_a_kept_metric_has_each_sample_once(team, tmp_path):
    def script(run, point):
        kinds = (torchmetrics.classification.BinaryPrecision, torchmetrics.classification.BinaryRecall)
        metrics = run.keep(torchmetrics.MetricCollection([kind() for kind in kinds]))
        collected, results = run.keep(torchmetrics.CatMetric()), vars(run).setdefault("state", {})
        for epoch in run.epochs(2):
            metrics.reset(), collected.reset()
            for ids in run.batches(IDS.split(8)):
                point(), backward(run, ids), step(run)
                metrics.update((ids % 3 == 0).float(), (ids > 9 + epoch).long()), collected.update(ids.float())
            point()
            results[epoch] = torch.cat([torch.stack(list(metrics.compute().values())), collected.compute()])
        return torch.cat([results[0], results[1]])

    assert_resumes(team, tmp_path, script, gaps=[1] * 8)


def test_the_models_metrics_are_kept(team, tmp_path, monkeypatch):
    def with_metrics():
        model = new_model()
        model[2].total, model[2].collected = torchmetrics.SumMetric(), torchmetrics.CatMetric()
        return model

    def script(run, point):
        for ids in run.batches(IDS.split(8)):
            point(), backward(run, ids), step(run)
            run.module[2].total.update(ids.float()), run.module[2].collected.update(ids.float())
        return run.module[2].total.compute(), run.module[2].collected.compute().tolist()

    monkeypatch.setattr("test_run.new_model", with_metrics)
    train(team, tmp_path, "run", script, 2)
    assert train(team, tmp_path, "run", script) == (IDS.sum(), IDS.tolist())


def test_a_persistent_metric_keeps_its_samples(team, tmp_path, monkeypatch):
    def with_metric():
        model = new_model()
        model[2].collected = torchmetrics.CatMetric()
        model[2].collected.persistent(True)
        return model

    def script(run, point):
        for ids in run.batches(IDS.split(8)):
            point(), backward(run, ids), step(run), run.model[2].collected.update(ids.float())
        return run.model[2].collected.compute()

    monkeypatch.setattr("test_run.new_model", with_metric)
    assert_resumes(team, tmp_path, script, IDS.float())


if __name__ == "__main__":
    main(*sys.argv[1:])
