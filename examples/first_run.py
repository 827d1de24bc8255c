"""The README's example: trains a click model through the death of a server."""

import torch
from torch import nn

import evershard as es
import evershard.torch as est

torch.manual_seed(0)
model = nn.Sequential(nn.EmbeddingBag(1000, 16), nn.Linear(16, 1))
appeal = torch.randn(1000, 1)  # how much each item attracts clicks
pages = torch.randint(1000, (100, 256, 5))
batches = [(ids, appeal[ids].sum(1).sigmoid().bernoulli()) for ids in pages]

with (
    es.local(nodes=3) as cluster,
    est.Run(cluster, "clicks", model, es.Adagrad(lr=0.5), local=torch.optim.Adam) as run,
):
    for ids, clicks in run.batches(batches):
        if run.step == 50:
            cluster.kill_node(1)  # SIGKILL
        loss = nn.functional.binary_cross_entropy_with_logits(run.model(ids), clicks)
        loss.backward()
        if run.step % 33 == 0:
            print(f"step {run.step}: loss {loss:.2f}")
        run.optimizer.step()
        run.optimizer.zero_grad()
