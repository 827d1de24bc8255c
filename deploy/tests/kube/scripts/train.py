"""train.py NAME: a small model with dropout and local layers. The tests steer it through files in /shared/NAME.

It reads:
    last        the step at which to end. Without it, training is slow and endless
    oversize    rank 0 deletes this file, and then exceeds its memory limit
    hold        the export does not end while this file exists
It writes:
    rank-N      the pod of rank N
    steps       for each step, its number and the time at which it ended
    exporting   once the export has begun
    weights     the last step, and a digest of the model
"""

import hashlib
import os
import pathlib
import sys
import time

import torch
from torch import nn

import evershard as es
import evershard.torch as est

name = sys.argv[1]
files = pathlib.Path("/shared", name)


def is_over(step):
    return (files / "last").exists() and step >= int((files / "last").read_text())


def train_step(run, step):
    ids = torch.randint(500, (32, 3), generator=torch.Generator().manual_seed(step * run.world_size + run.rank))
    nn.functional.mse_loss(run.model(ids), ids.float().mean(1, keepdim=True) / 500).backward()
    run.optimizer.step()
    run.optimizer.zero_grad()


def export(run):
    (files / "exporting").touch()
    while (files / "hold").exists():
        time.sleep(0.2)
    digest = hashlib.sha256()
    for tensor in run.materialize().state_dict().values():
        digest.update(tensor.numpy().tobytes())
    (files / "weights").write_text(f"{run.step} {digest.hexdigest()}")
    print("exported", flush=True)


torch.manual_seed(0)
head = nn.Sequential(nn.Dropout(0.2), nn.Linear(24, 16), nn.Tanh(), nn.Linear(16, 1))
model = nn.Sequential(nn.Embedding(500, 8), nn.Flatten(), head)
rule = es.Adagrad(lr=0.1)
with es.connect(os.environ["EVERSHARD_ENDPOINTS"]) as cluster:
    # No replacement may take `fresh` for a new start.
    with est.Run(cluster, name, model, rule, local=torch.optim.Adam, fresh=True, step_timeout=300) as run:
        (files / f"rank-{run.rank}").write_text(os.environ["POD"])
        for step in run.batches(range(1_000_000)):
            if is_over(step):
                break
            train_step(run, step)
            if run.rank == 0:
                with open(files / "steps", "a") as log:
                    print(step, time.time(), file=log)
                if (files / "oversize").exists():
                    (files / "oversize").unlink()
                    ballast = b"x" * (4 << 30)
            if not (files / "last").exists():
                time.sleep(0.3)
    if run.rank == 0:
        export(run)
