"""Spares take over from lost hosts under Lightning, transformers and accelerate, and the bits stay the same."""

import hashlib
import os
import sys
from pathlib import Path

import hosts
import pytest
import torch
from launches import FORKED, Launch, note, pass_point, terminate
from torch import nn
from torch.utils.data import DataLoader

import evershard as es
import evershard.torch as est

RULE = es.Adagrad(lr=0.1)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.EmbeddingBag(50, 4), nn.Dropout(0.2), nn.Linear(4, 1))

    def forward(self, ids):
        return {"loss": self.layers(ids).square().mean()}


def pass_step(step):
    note("step", step=step)
    pass_point(f"step-{step}")


def lightning(cluster, name, model, data, options):
    import pytorch_lightning as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, ids):
            pass_step(self.global_step)
            return self.model(ids)

        def configure_optimizers(self):
            return est.Optimizer(self, local=torch.optim.Adam(self.parameters()))

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = pl.Trainer(max_epochs=1, num_nodes=2, devices=1, accelerator="cpu", strategy="ddp", **quiet)
    est.run_trainer(cluster, name, trainer, RULE, **options)
    trainer.fit(Module(), DataLoader(data, 2))


def transformers(cluster, name, model, data, options):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Points(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            pass_step(state.global_step)

    quiet = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "save_strategy": "no"}
    arguments = TrainingArguments("output", per_device_train_batch_size=2, num_train_epochs=1, **quiet)
    trainer = Trainer(model, arguments, train_dataset=[{"ids": ids} for ids in data], callbacks=[Points()])
    est.run_trainer(cluster, name, trainer, RULE, **options)
    trainer.train()


def accelerate(cluster, name, model, data, options):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    with est.Run(cluster, name, model, RULE, local=torch.optim.Adam, **options) as run:
        for ids in run.batches(data[run.rank :: 2].split(2)):
            pass_step(run.step)
            accelerator.backward(run.model(ids)["loss"])
            run.optimizer.step()
            run.optimizer.zero_grad()


def main(library, name):
    hosts.drop_launchers_handlers()
    torch.manual_seed(0)
    model = Model()
    options = {"fresh": True, "directory": Path.cwd()}
    globals()[library](es.connect(os.environ["ENDPOINTS"]), name, model, torch.randint(50, (40, 3)), options)
    weights = b"".join(one.numpy().tobytes() for one in est.materialize(model).state_dict().values())
    note("end", bits=hashlib.sha256(weights).hexdigest())


@pytest.mark.parametrize("library", ["lightning", "transformers", "accelerate"])
def test_spares_continue(small, name, tmp_path, enter, library):
    def launch(kind):
        run = f"{name}-{kind}"
        return enter(Launch(small, tmp_path / kind, [*FORKED, __file__, library, run], name=run, conf="lease=4"))

    calm, job = launch("calm"), launch("disturbed")
    calm.assert_exit(0, calm.add(), calm.add())
    job.stop_at("step-2", 0)
    job.stop_at("step-5", 1)
    for _ in range(4):
        job.add()
    frozen = job.reached("step-2", 0)
    frozen.freeze()
    evicted = job.reached("step-5", 1)
    terminate(evicted)
    job.wait(lambda: "death signal" in evicted.log)
    job.release("step-5", 1)
    job.assert_exit(0, *(host for host in job.hosts if host not in (frozen, evicted)))
    (bits,) = {one["bits"] for one in calm.notes("end")}
    assert {one["bits"] for one in job.notes("end")} == {bits}
    steps = [one["step"] for one in job.notes("step") if one["rank"] == 0]
    assert steps.count(0) == 1 and steps[-1] == 9


if __name__ == "__main__":
    main(*sys.argv[1:])
