"""Libraries that make their own process group meet no dead ranks when torchrun or `restart_here` restarts them."""

import hashlib
import os
import signal
import sys
import time
from pathlib import Path

import hosts
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import evershard as es
import evershard.torch as est

RULE = es.Adagrad(lr=0.1)
KILLS = 2


def pass_step(step):
    here = est.from_environment()
    if here.restart_count < int(os.environ["KILLS"]) and (here.rank, step) == (1, 2 + 2 * here.restart_count):
        os.kill(os.getpid(), signal.SIGKILL)


def lightning(cluster, name, model, data):
    import pytorch_lightning as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = model

        def training_step(self, ids):
            pass_step(self.global_step)
            return self.layers(ids).square().mean()

        def configure_optimizers(self):
            return est.Optimizer(self, local=torch.optim.Adam(self.parameters()))

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = pl.Trainer(max_epochs=1, devices=2, accelerator="cpu", strategy="ddp", **quiet)
    est.run_trainer(cluster, name, trainer, RULE, directory=Path.cwd())
    trainer.fit(Module(), DataLoader(data, 2))


def accelerate(cluster, name, model, data):
    from accelerate import Accelerator

    est.init_process_group("gloo")
    accelerator = Accelerator(cpu=True)
    with est.Run(cluster, name, model, RULE, local=torch.optim.Adam, directory=Path.cwd()) as run:
        assert accelerator.num_processes == 2
        for ids in run.batches(data[run.rank :: 2].split(2)):
            pass_step(run.step)
            accelerator.backward(run.model(ids).square().mean())
            run.optimizer.step()
            run.optimizer.zero_grad()


def main(library, endpoints, name):
    hosts.drop_launchers_handlers()
    __import__({"lightning": "pytorch_lightning"}.get(library, library))
    torch.manual_seed(0)
    model = nn.Sequential(nn.EmbeddingBag(50, 4), nn.Dropout(0.2), nn.Linear(4, 1))
    data = torch.randint(50, (32, 3))
    cluster = es.connect(endpoints)
    print("the head runs", flush=True)
    if os.environ["LINE"]:
        est.restart_here(cluster, name)
    here = est.from_environment()
    # The early rank would read the address that the late one has left in the store.
    time.sleep(2 * (here.restart_count > 0 and here.rank == here.restart_count % 2))
    globals()[library](cluster, name, model, data)
    weights = b"".join(one.numpy().tobytes() for one in est.materialize(model).state_dict().values())
    Path(f"bits-{here.rank}").write_text(hashlib.sha256(weights).hexdigest())


@pytest.mark.parametrize("library", ["lightning", "accelerate"])
def test_each_restart_trains(small, name, tmp_path, library):
    def train(run, kills, line):
        script = [__file__, library, small.endpoints[0], f"{name}-{run}"]
        command = hosts.torchrun(script, hosts.free_port(), restarts=KILLS)
        with hosts.Host(tmp_path / run, command, KILLS=str(kills), LINE=line) as host:
            assert host.status(300) == 0, host.log
        return host.log.count("the head runs") // 2, (host.home / "bits-0").read_text()

    _, expected = train("calm", 0, "")
    assert train("torchrun", KILLS, "") == (1 + KILLS, expected)
    assert train("line", KILLS, "1") == (1, expected)


if __name__ == "__main__":
    main(*sys.argv[1:])
