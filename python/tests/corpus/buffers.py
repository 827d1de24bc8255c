"""Models with unusual buffers, whose last epoch fills them without a step."""

import math

import torch

import evershard as es
import evershard.torch as est
from corpus import program
from corpus.parts import BATCHES, IDS, loss_of, new_model, open_run, sgd, step


def new_measuring():
    model = new_model(batchnorm=True)
    model.register_buffer("lowest", torch.full((len(IDS) + 1,), math.inf))
    model.register_buffer("scale", torch.ones(2, 2)[:1, 0])
    model.register_buffer("phase", torch.ones(2, dtype=torch.complex64))
    return model


@program(each={"adagrad": {"rule": es.Adagrad(lr=0.1)}, "adam": {"rule": es.SparseAdam(lr=0.1)}})
def records_the_lowest_loss_of_each_id(script, rule):
    """One id never occurs, so its entry stays infinite."""
    with est.Run(script.cluster, "run", new_measuring(), rule, local=sgd, directory=script.scratch) as run:
        for epoch in run.epochs(2):
            for ids in run.batches(BATCHES):
                loss = loss_of(run.model, ids)
                if epoch == 0:
                    step(run, loss)
                else:
                    run.module.lowest[ids] = run.module.lowest[ids].minimum(loss.detach())
    script.expect_stored(new_measuring(), like=run.materialize())


@program()
def starts_from_half_precision(script):
    state = {key: one.bfloat16() for key, one in new_model().state_dict().items()}
    with open_run(script, start_from=state) as run:
        for ids in run.batches(BATCHES):
            step(run, loss_of(run.model, ids))
    script.expect_stored(new_model(), like=run.materialize())
