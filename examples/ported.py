"""The porting guide's script. The examples of the other guides import its names."""

import torch
from torch import nn

import evershard as es
import evershard.torch as est


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.user = nn.Embedding(1000, 16)
        self.history = nn.EmbeddingBag(1000, 16)
        self.head = nn.Linear(16, 1)

    def forward(self, user: torch.Tensor, history: torch.Tensor) -> torch.Tensor:
        return self.head(self.user(user) * self.history(history))


def train_step(run: est.Run, batch: tuple[torch.Tensor, ...]) -> None:
    user, history, label = batch
    nn.functional.mse_loss(run.model(user, history), label).backward()
    nn.utils.clip_grad_norm_(run.model.parameters(), 1.0)
    run.optimizer.step()
    run.optimizer.zero_grad()


torch.manual_seed(0)  # so that all ranks and restarts build the same model and data
batches = [(torch.randint(1000, (32,)), torch.randint(1000, (32, 5)), torch.rand(32, 1)) for _ in range(10)]
cluster = es.local(nodes=1)  # temporary; for a lasting cluster, es.connect("http://10.0.0.1:7400")
rule, adam = es.Adagrad(lr=0.05), torch.optim.Adam

with est.Run(cluster, "ranking", Model(), rule, local=adam) as run:
    for batch in run.batches(batches):
        train_step(run, batch)
