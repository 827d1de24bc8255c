"""Trains slowly until the file ``hurry`` exists, so that a test can interrupt it. Each task of srun is one rank."""

import hashlib
import os
import time

import torch
from torch import nn

import evershard as es
import evershard.torch as est

torch.manual_seed(0)
model = nn.Sequential(nn.Embedding(100, 4), nn.Dropout(0.1), nn.Linear(4, 1))
with (
    es.connect(os.environ["EVERSHARD_ENDPOINTS"], timeout=120) as cluster,
    est.Run(cluster, "paced", model, es.Adagrad(lr=0.1), local=torch.optim.Adam) as run,
):
    batches = torch.randint(100, (150, 8), generator=torch.Generator().manual_seed(run.rank))
    for ids in run.batches(list(batches)):
        if not run.rank:
            print(f"committed {run.step}.", flush=True)
        time.sleep(0 if os.path.exists("hurry") else 0.5)
        (run.model(ids).squeeze(1) - ids / 100).square().mean().backward()
        run.optimizer.step()
        run.optimizer.zero_grad()
    if not run.rank:
        weights = b"".join(one.detach().numpy().tobytes() for one in run.materialize().parameters())
        print(f"weights {hashlib.sha256(weights).hexdigest()} after {run.step} steps on {run.world_size} ranks")
