"""Gradient accumulation with ``overlap=True``, which must give the bits of the plain loop."""

import torch
from torch import nn

from corpus import program
from corpus.parts import open_run

#: After which of each ten batches a step follows.
STEPS = {0, 1, 2, 6, 8, 9}


def new_wide():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(300, 64), nn.Linear(64, 1))


def train(script, name, overlap, edit, rank=0):
    batches = list(torch.randint(300, (20, 2048), generator=torch.Generator().manual_seed(rank)))
    with open_run(script, new_wide(), name, overlap=overlap) as run:
        for at, ids in enumerate(run.batches(batches)):
            (run.model(ids) - ids[:, None] % 3).square().mean().backward()
            edit(run, at)
            if at % 10 in STEPS:
                run.optimizer.step()
                run.optimizer.zero_grad(set_to_none=at % 2 == 0)
    return run.materialize()


def leave(run, at):
    pass


def clip(run, at):
    nn.utils.clip_grad_norm_(run.module.parameters(), 0.1)


def drop_and_evaluate(run, at):
    if at % 10 == 4:
        run.optimizer.zero_grad(set_to_none=False)
    with torch.no_grad():
        run.module[1].bias += run.module(torch.arange(9)).mean() / 100


EDITS = (leave, clip, drop_and_evaluate)


def compare(script, rank=0):
    for edit in EDITS:
        name = edit.__name__
        script.expect(name, train(script, name, True, edit, rank), train(script, f"{name}-plain", False, edit, rank))


@program()
def steps_unevenly(script):
    compare(script)


@program()
def steps_unevenly_on_two_ranks(script):
    script.expect("exit codes", script.ranks(lambda rank: compare(script, rank)), [0, 0])
