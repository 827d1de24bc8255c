"""Models with large frozen layers, which a script leaves alone, writes to or unfreezes. Each is killed once."""

import os
import signal

import torch
from torch import nn

from corpus import program
from corpus.parts import BATCHES, loss_of, new_model, open_run, step


def new_tuned(base=0):
    model = new_model(batchnorm=True)
    torch.manual_seed(base)
    frozen = nn.Linear(1024, 1024).requires_grad_(False)
    return model.extend([nn.Linear(1, 1024), frozen, nn.AdaptiveAvgPool1d(1)])


def leave_alone(layer, steps):
    pass


def merge_once(layer, steps):
    if steps == 3:
        layer.weight.data += 0.001


def average(layer, steps):
    layer.weight.data.mul_(0.999)


def unfreeze(layer, steps):
    if steps == 3:
        layer.requires_grad_()


CHANGES = {one.__name__: {"change": one} for one in (leave_alone, merge_once, average, unfreeze)}


@program(quick=["merge_once"], each=CHANGES)
def continues_with_its_frozen_layers(script, change):
    def train(name, model, kill_at=None):
        with open_run(script, model, name) as run:
            for _ in run.epochs(2):
                for ids in run.batches(BATCHES):
                    if run.step == kill_at:
                        os.kill(os.getpid(), signal.SIGKILL)
                    step(run, loss_of(run.model, ids))
                    change(model[4], run.step)
        return run.materialize()

    script.expect("killed", script.wait(script.start(train, "run", new_tuned(), 5)), [-signal.SIGKILL])
    # The restart builds other frozen layers, so it must load those of the run.
    restarted = train("run", new_tuned(base=1))
    script.expect("model", restarted, train("calm", new_tuned()))
    script.expect_stored(new_tuned(base=2), like=restarted)
