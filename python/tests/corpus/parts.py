"""A small model and its loop, for programs whose subject is something else."""

import torch
from torch import nn

import evershard as es
import evershard.torch as est

IDS = torch.arange(24)
BATCHES = list(IDS.split(6))
RULE = es.Adagrad(lr=0.1, initial_accumulator=0.1)


def new_model(batchnorm=False):
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(len(IDS), 4), nn.BatchNorm1d(4) if batchnorm else nn.Tanh(), nn.Linear(4, 1))


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.5)


def open_run(script, model=None, name="run", cluster=None, **options):
    model = new_model() if model is None else model
    return est.Run(cluster or script.cluster, name, model, RULE, local=sgd, directory=script.scratch, **options)


def loss_of(model, ids):
    return (model(ids) - ids[:, None] % 3).square().mean()


def step(run, loss):
    run.optimizer.zero_grad()
    loss.backward()
    run.optimizer.step()


def train(run, epochs):
    for _ in run.epochs(epochs):
        for ids in run.batches(BATCHES):
            step(run, loss_of(run.model, ids))
