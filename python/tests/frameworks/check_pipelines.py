"""With a pipeline, Lightning, transformers and accelerate train on the same batches, and pull rows a step early.

torchrun runs this file on two ranks.
"""

import contextlib
import itertools
import os
import sys
import types
import warnings
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset
from torch_models import ADAGRAD, adagrad, torchrun

import evershard as es
import evershard.torch as est
from evershard._torch.pull import ahead

SAMPLES = 98
_names = itertools.count()


class Noisy(Dataset):
    """Draws from the generator that the model's dropout uses."""

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return {"ids": torch.tensor(index), "labels": torch.rand(1)}


class Stream(IterableDataset):
    def __iter__(self):
        return (Noisy()[index] for index in range(SAMPLES))


def samples():
    return [{"ids": torch.tensor(index), "labels": torch.ones(1)} for index in range(SAMPLES)]


class Net(nn.Module):
    step = None

    def __init__(self):
        super().__init__()
        self.layers, self.seen = nn.Sequential(nn.Embedding(SAMPLES, 4), nn.Dropout(0.2), nn.Linear(4, 1)), []

    def forward(self, ids, labels):
        if self.training:
            self.seen.append(ids.tolist())
        return {"loss": (self.layers(ids) - labels).square().mean()}


def optimizer_of(model):
    return est.Optimizer(model, local=adagrad(model))


def compare(cluster, train, *, late_max, **options):
    """Trains without and with a pipeline. In the second run, at most `late_max` steps pull their rows in their turn."""
    results = []
    for is_piped in (False, True):
        torch.manual_seed(0)
        net = est.convert(Net(), cluster, ADAGRAD, name=f"run{next(_names)}", if_exists="resume")
        late, pull = set(), es.Cluster.pull_many
        net.register_forward_pre_hook(lambda net, _: setattr(net, "step", len(net.seen) if net.training else None))
        net.register_forward_hook(lambda net, *_: setattr(net, "step", None))

        def counting(*args, net=net, late=late, pull=pull, **kwargs):
            late.add(net.step)
            return pull(*args, **kwargs)

        with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings():
            patch.setattr(es.Cluster, "pull_many", counting)
            warnings.filterwarnings("error", ".*pipeline", es.EvershardWarning)
            extra = train(net, is_piped, **options)
        assert len(late - {None}) <= late_max if is_piped else len(late - {None}) == len(net.seen) > late_max
        weights = {key: value.tolist() for key, value in est.materialize(net).state_dict().items()}
        results.append((net.seen, weights, extra, torch.rand(1).item()))
    assert results[0] == results[1] and not ahead.state.engines
    return net.seen


def lightning(net, is_piped, loader, wraps=False, fail_at=None, staleness=0, **options):
    import pytorch_lightning as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.losses = net, []

        def training_step(self, batch, _):
            if self.global_step == fail_at:
                raise OSError("stopped")
            return self.net(**batch.get("first", batch))["loss"]

        def validation_step(self, batch, _):
            assert wraps or not ahead.state.engines
            self.losses.append(self.net(**batch)["loss"].item())

        def configure_optimizers(self):
            return optimizer_of(self)

        def train_dataloader(self):
            return est.pipeline(self, loader()) if is_piped and wraps else loader()

        def val_dataloader(self):
            return DataLoader(samples(), 50)

    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
    model = Module()
    trainer = pl.Trainer(accelerator="cpu", max_epochs=2, accumulate_grad_batches=2, **quiet, **options)
    if is_piped and not wraps:
        est.pipeline_trainer(model, trainer, staleness=staleness)
        with pytest.raises(ValueError, match="already"):
            est.pipeline_trainer(model, trainer)
    with pytest.raises(OSError, match="stopped") if fail_at else contextlib.nullcontext():
        trainer.fit(model)
    return model.losses


def transformers(net, is_piped, directory, dataset, resumes=False, staleness=0, **options):
    import transformers

    options = {"max_steps": 16, "gradient_accumulation_steps": 3, "eval_strategy": "steps", "eval_steps": 6, **options}
    arguments = transformers.TrainingArguments(
        Path(directory, str(is_piped)),
        per_device_train_batch_size=4,
        per_device_eval_batch_size=50,
        save_steps=2 if resumes else 100,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        **options,
    )
    if resumes:
        est.include_tables(net, Path(directory, f"tables-{is_piped}"))
    trainer = transformers.Trainer(net, arguments, None, dataset, samples(), optimizers=(optimizer_of(net), None))
    if is_piped:
        est.pipeline_trainer(net, trainer, staleness=staleness)
    trainer.train()
    if resumes:
        trainer.train(str(Path(arguments.output_dir, "checkpoint-2")))
    return [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]


def accelerate(net, is_piped, loader):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=4)
    model, optimizer, loader = accelerator.prepare(net, optimizer_of(net), loader())
    loader, gathered = est.pipeline(net, loader) if is_piped else loader, []
    for limit in (None, 5, None):
        for batch in itertools.islice(loader, limit):
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
            gathered.append((accelerator.gather_for_metrics(batch["ids"]).tolist(), loader.end_of_dataloader))
    return gathered


@pytest.fixture(scope="module")
def cluster(binary):
    with es.local(1, 2, durability="memory") as cluster:
        yield cluster


LOADERS = {
    "data": lambda: DataLoader(samples(), 4, shuffle=True),
    "workers": lambda: DataLoader(Noisy(), 4, shuffle=True, num_workers=1),
    "stream": lambda: DataLoader(Stream(), 4),
    "dataset": lambda: DataLoader(Noisy(), 4, shuffle=True),
    "several": lambda: {"first": DataLoader(samples(), 4, shuffle=True), "second": DataLoader(range(99), 4)},
}


@pytest.mark.parametrize("kind", ["data", "workers", "stream", "several"])
def test_lightning(cluster, kind):
    compare(cluster, lightning, loader=LOADERS[kind], late_max=4)


def test_lightning_validates_within_an_epoch_and_fails(cluster):
    compare(cluster, lightning, loader=LOADERS["data"], val_check_interval=10, fail_at=8, late_max=5)


def test_lightning_with_a_wrapped_loader(cluster):
    compare(cluster, lightning, loader=LOADERS["data"], wraps=True, late_max=3)


def test_lightning_warns_of_a_loader_without_a_preview(cluster):
    with pytest.raises(UserWarning, match="DataLoader with workers"):
        compare(cluster, lightning, loader=LOADERS["dataset"], late_max=0)


@pytest.mark.parametrize("dataset", [Noisy, Stream])
def test_transformers(cluster, tmp_path, dataset):
    compare(cluster, transformers, directory=tmp_path, dataset=dataset(), late_max=5)


def test_transformers_resumes_within_an_epoch(cluster, tmp_path):
    options = {"resumes": True, "max_steps": 6, "eval_strategy": "no"}
    compare(cluster, transformers, directory=tmp_path, dataset=Noisy(), late_max=3, **options)


def test_validation_reads_no_stale_rows(cluster, tmp_path):
    # No id repeats within an epoch, so only validation could tell.
    compare(cluster, lightning, loader=LOADERS["data"], val_check_interval=10, staleness=1, late_max=12)
    compare(cluster, transformers, directory=tmp_path, dataset=Noisy(), max_steps=8, staleness=1, late_max=3)


@pytest.mark.parametrize("kind", ["dataset", "workers", "stream"])
def test_accelerate(cluster, kind):
    compare(cluster, accelerate, loader=LOADERS[kind], late_max=4)


def test_accelerate_prepares_a_pipeline(cluster, caplog, recwarn):
    from accelerate import Accelerator

    net = est.convert(Net(), cluster, ADAGRAD, name="prepared")
    with caplog.at_level("INFO", "evershard"):
        loader = Accelerator(cpu=True).prepare(est.pipeline(net, LOADERS["data"]()))
    assert "drops the pipeline" in caplog.text and not any("pipeline" in str(one.message) for one in recwarn)
    assert [loader.end_of_dataloader for _ in loader] == [False] * 24 + [True]


def test_accelerate_may_not_dispatch_leased_batches(cluster):
    from accelerate import Accelerator
    from accelerate.data_loader import DataLoaderDispatcher

    Accelerator(cpu=True)
    with cluster.job("dispatched", 1).worker(0) as worker:
        loader = DataLoaderDispatcher(est.PartitionDataset(worker, [range(4)], 2))
        loader.state = types.SimpleNamespace(num_processes=2, process_index=0)
        with pytest.raises(RuntimeError, match="each rank leases its own"):
            next(iter(loader))


def test_reading_ahead_notices_an_overwritten_data_frame(cluster):
    import pandas

    def loader():
        for step in range(4):
            frame.iloc[0, 0] = step
            yield frame

    frame, net = pandas.DataFrame({"ids": [0]}), est.convert(Net(), cluster, ADAGRAD, name="frames")
    with pytest.warns(es.PerformanceWarning, match="overwrites its previous batch"):
        assert [one.iloc[0, 0] for one in est.pipeline(net, loader(), read_ahead=True)] == [0, 1, 2, 3]


def test_two_ranks(cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    assert torchrun(tmp_path, 0, __file__, cluster.endpoints[0], tmp_path).count("matches") == 2


def on_two_ranks(cluster, directory):
    for wraps in (False, True):
        seen = compare(cluster, lightning, loader=LOADERS["data"], wraps=wraps, devices=2, strategy="ddp", late_max=4)
        # Each rank has half of the samples, and another half in the second epoch.
        assert sum(map(len, seen)) == SAMPLES and seen[:13] != seen[13:]
    compare(cluster, accelerate, loader=LOADERS["dataset"], late_max=4)
    compare(cluster, transformers, directory=directory, dataset=Noisy(), max_steps=8, late_max=4)
    print("matches", flush=True)


if __name__ == "__main__":
    with es.connect(sys.argv[1]) as connected:
        on_two_ranks(connected, sys.argv[2])
