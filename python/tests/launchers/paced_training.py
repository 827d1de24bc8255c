"""Trains slowly until the file ``hurry`` exists, so that a test can interrupt it. Each task of srun is one rank.

If rank 0 finds the file ``hold``, it removes that, and waits in its batch for a signal.
"""

import hashlib
import os
import socket
import time

import torch
from torch import nn

import evershard as es
import evershard.torch as est

torch.manual_seed(0)
model = nn.Sequential(nn.Embedding(100, 4), nn.Dropout(0.1), nn.Linear(4, 1))
cluster = es.connect(os.environ["EVERSHARD_ENDPOINTS"], timeout=120)
if os.environ.get("RESTART_HERE"):
    est.restart_here(cluster, "paced")
with cluster, est.Run(cluster, "paced", model, es.Adagrad(lr=0.1), local=torch.optim.Adam) as run:
    steps = int(os.environ.get("STEPS", 150))
    batches = torch.randint(100, (steps, 8), generator=torch.Generator().manual_seed(run.rank))
    for ids in run.batches(list(batches)):
        if os.path.exists(f"broken-{socket.gethostname()}"):
            raise RuntimeError("this node is broken")
        if not run.rank and os.path.exists("hold"):
            os.remove("hold")
            time.sleep(900)
        time.sleep(0 if os.path.exists("hurry") else float(os.environ.get("STEP_SECONDS", 0.5)))
        (run.model(ids).squeeze(1) - ids / 100).square().mean().backward()
        run.optimizer.step()
        run.optimizer.zero_grad()
        if not run.rank:
            os.write(1, f"trained {run.step - 1}. It is {time.time():.3f} on {socket.gethostname()}.\n".encode())
    if not run.rank:
        weights = b"".join(one.detach().numpy().tobytes() for one in run.materialize().parameters())
        print(f"weights {hashlib.sha256(weights).hexdigest()} after {run.step} steps on {run.world_size} ranks")
