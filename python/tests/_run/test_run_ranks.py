"""`est.Run` under torchrun: a rank is killed, and the ranks that torchrun restarts end with the undisturbed bits."""

import contextlib
import os
import sys
import warnings
from pathlib import Path

import forks
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import evershard as es
import evershard.torch as est


def train(cluster, home, name, kill_at=None, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(32, 4), nn.Dropout(0.2), nn.Linear(4, 1))
    options.update(local=torch.optim.Adam, directory=home / os.environ["RANK"], fresh=True)
    with est.Run(cluster, name, model, es.Adagrad(lr=0.1), **options) as run:
        torch.manual_seed(run.rank)
        loader = DataLoader(range(32), 4, sampler=DistributedSampler(range(32)))
        scheduler = torch.optim.lr_scheduler.ExponentialLR(run.optimizer, 0.5)
        for epoch in run.epochs(3):
            # Without dropout it does not matter which rank gets the partition.
            run.model.eval()
            for ids in run.batches(es.Partitions([range(11)], 4, collate=torch.tensor)):
                run.model(ids).pow(2).sum().backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
            run.model.train()
            for ids in run.batches(loader):
                # In each epoch, one rank has a batch that all must skip.
                (run.model(ids).pow(2).mean() * (torch.nan if 7 in ids else 1)).backward()
                with contextlib.suppress(es.NonFiniteGradient):
                    run.optimizer.step()
                run.optimizer.zero_grad()
                if (epoch, run.step, run.rank) == kill_at:
                    os.kill(os.getpid(), 9)
            scheduler.step()
        return nn.utils.parameters_to_vector(run.materialize().parameters())


def main(endpoints, namespace, home):
    warnings.simplefilter("error", UserWarning)
    cluster, home = es.connect(endpoints, namespace=namespace), Path(home)
    is_restart = est.from_environment().restart_count > 0
    killed = train(cluster, home, "killed", None if is_restart else (1, 11, 1))
    calm, sharded = train(cluster, home, "calm"), train(cluster, home, "sharded", distributed="sharded")
    torch.save((is_restart, killed, calm, sharded), home / f"{os.environ['RANK']}.pt")


def test_torchrun_restarts_end_with_the_same_bits(small, name, tmp_path):
    launcher = ["-m", "torch.distributed.run", "--nproc_per_node=2", "--max_restarts=1"]
    launcher += ["--rdzv_backend=c10d", "--rdzv_endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    command = [*launcher, __file__, ",".join(small.endpoints), name, tmp_path]
    # These ranks are new interpreters, so the test also covers how they exit.
    (done,) = forks.run_together(command, [{"GLOO_SOCKET_IFNAME": "lo"}])
    assert done.returncode == 0, done.stderr
    for rank in range(2):
        is_restart, killed, calm, sharded = torch.load(tmp_path / f"{rank}.pt")
        assert is_restart and calm.isfinite().all()
        assert torch.equal(killed, calm)
        assert torch.equal(sharded, calm)


if __name__ == "__main__":
    main(*sys.argv[1:])
