"""A small model and training loop that the PyTorch tests run with and without the cluster."""

import copy
import sys
from concurrent.futures import ThreadPoolExecutor

import forks
import torch
from torch import nn

import evershard as es
import evershard.torch as est
from evershard._torch.layers import find_members

ROWS, DIM = 20, 4
# A positive accumulator keeps Adagrad from amplifying rounding errors in gradients near zero.
ADAGRAD = es.Adagrad(lr=0.1, initial_accumulator=0.1)
ADMISSION = es.Admission(filter_freq=7)


def adagrad(model):
    return torch.optim.Adagrad(model.parameters(), lr=0.1, initial_accumulator_value=0.1)


class Net(nn.Module):
    """Three lookups in two tables, one of them tied."""

    def __init__(self, device=None):
        super().__init__()
        self.user = nn.Embedding(ROWS, DIM, padding_idx=0, device=device)
        self.item = nn.Embedding(ROWS, DIM, device=device)
        self.history = nn.EmbeddingBag(ROWS, DIM, device=device)
        self.history.weight = self.item.weight
        self.head = nn.Linear(DIM, 1, device=device)

    def forward(self, ids):
        rows = self.user(ids[:, 0]) * self.item(ids[:, 1]) + self.history(ids)
        return (self.head(rows) - ids[:, :1] % 2).square().mean()


class Tables(nn.ModuleDict):
    """Calls the embedding of each name with its ids, or its tuple of arguments."""

    def forward(self, inputs):
        return {key: self[key](*one) if isinstance(one, tuple) else self[key](one) for key, one in inputs.items()}


def learn(model, loss):
    """One step of the model's weights on the cluster, with the Optimizer that it has, or else a new one."""
    optimizer = find_members(model)[0].table_optimizer or est.Optimizer(model)
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()


def batch(seed):
    ids = torch.randint(ROWS, (8, 3), generator=torch.Generator().manual_seed(seed), device="cpu")
    # python/tests/device changes the default device.
    return torch.tensor(ids.tolist())


def repeated_ids(seed):
    """The ids 1 to 8 in a random order, each as often as its value."""
    ids = torch.arange(9).repeat_interleave(torch.arange(9))
    return ids[torch.randperm(len(ids), generator=torch.Generator().manual_seed(seed))]


def admitted(table):
    return sorted(table.export()[0].tolist())


def pair(cluster, name, make=Net, optimizer=ADAGRAD):
    """A converted model and its plain twin."""
    torch.manual_seed(0)
    plain = make()
    return est.convert(copy.deepcopy(plain), cluster, optimizer, name=name), plain


def assert_same(ours, plain):
    torch.testing.assert_close(est.materialize(ours).state_dict(), plain.state_dict(), rtol=0, atol=1e-5)


def train(ours, plain, loss_of, steps=3):
    """Trains both models with `loss_of(model, step)`, and compares each loss and the final weights."""
    runs = [(ours, est.Optimizer(ours, local=adagrad(ours))), (plain, adagrad(plain))]
    for step in range(steps):
        losses = []
        for model, optimizer in runs:
            losses.append(loss_of(model, step))
            losses[-1].backward()
            optimizer.step()
            optimizer.zero_grad()
        torch.testing.assert_close(*losses, rtol=1e-5, atol=1e-5)
    assert_same(ours, plain)


def on_ranks(count, function):
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(function, range(count), timeout=120))


def torchrun(logs, restarts, *arguments):
    """Runs two ranks on loopback and returns their output. Without restarts, they need only torchrun's variables."""
    port = sys.modules["evershard.local"].free_ports(1)  # Looked up late, because conftest.py replaces it.
    environments = [{"GLOO_SOCKET_IFNAME": "lo"}]
    if restarts:
        launcher = ["-m", "torch.distributed.run", "--nproc_per_node=2", f"--max_restarts={restarts}"]
        launcher += ["--master_addr=127.0.0.1", f"--master_port={port}", "--monitor_interval=0.2", "--run_path"]
        arguments = [*launcher, "--redirects=1", "--tee=1", f"--log_dir={logs}", *arguments]
    else:
        shared = {**environments[0], "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": "2"}
        environments = [{**shared, "RANK": rank, "LOCAL_RANK": rank} for rank in "01"]
    done = forks.run_together(arguments, environments, forks=restarts > 0, needs_all=True)
    assert not any(one.returncode for one in done), "".join(one.stdout + one.stderr for one in done)
    return "".join(one.stdout for one in done)
