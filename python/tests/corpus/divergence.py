"""Epochs without a step: what `health` says of them, and whether a restart repeats them."""

import math

import torch

import evershard as es
from corpus import program
from corpus.parts import BATCHES, loss_of, new_model, open_run, step, train
from corpus.script import CALM, eventually

STALLED = "LoopWarning: run 'run' has passed an epoch without a step"


def skip_bad_loss(run, loss):
    if loss.isfinite():
        step(run, loss)


def skip_bad_gradient(run, loss):
    run.optimizer.zero_grad()
    loss.backward()
    if run.module[2].weight.grad.isfinite().all():
        run.optimizer.step()
    run.optimizer.zero_grad()


def health_of(script, cluster, likely):
    """The exit code, once the servers have had time to show the `likely` one."""
    eventually(lambda: script.ctl("health", cluster=cluster).returncode == likely, 10)
    return script.ctl("health", cluster=cluster).returncode


@program(
    quick=["weights"],
    each={
        "weights": {"weight": 1e24, "exponent": 0, "epochs": 1, "batchnorm": False},
        "batchnorm": {"weight": 1e24, "exponent": 0, "epochs": 1, "batchnorm": True},
        "loss": {"weight": 1, "exponent": 200, "epochs": 2, "batchnorm": False},
    },
)
def skips_losses_that_overflow(script, weight, exponent, epochs, batchnorm):
    script.expect_warning(STALLED)
    with es.local(1, 1, durability="memory", server_args=CALM) as cluster:
        with open_run(script, new_model(batchnorm), cluster=cluster) as run:
            for epoch in run.epochs(1 + epochs):
                if epoch == 1:
                    script.expect("health before", health_of(script, cluster, 0), 0)
                    run.module[2].weight.data *= weight
                for ids in run.batches(BATCHES):
                    skip_bad_loss(run, loss_of(run.model, ids) * torch.tensor(float(exponent * epoch)).exp())
            script.expect("health", health_of(script, cluster, 1), 1)
        script.expect("steps", run.step, len(BATCHES))


def leave_out(run, ids):
    pass


def measure(run, ids):
    loss_of(run.model, ids).item()


@program(each={"leave_out": {"body": leave_out, "epochs": 3}, "measure": {"body": measure, "epochs": 1}})
def pauses_its_training(script, body, epochs):
    script.expect_warning(STALLED)
    with es.local(1, 1, durability="memory", server_args=CALM) as cluster, open_run(script, cluster=cluster) as run:
        for epoch in run.epochs(2 + epochs):
            if epoch == 1:
                script.expect("health before", health_of(script, cluster, 0), 0)
            if epoch > epochs:
                script.expect("health", health_of(script, cluster, 0), 0)
            for ids in run.batches(BATCHES):
                body(run, ids) if 0 < epoch <= epochs else step(run, loss_of(run.model, ids))
        script.expect("steps", run.step, 2 * len(BATCHES))


GUARDS = {"loss": {"guard": skip_bad_loss}, "gradient": {"guard": skip_bad_gradient}}


def train_with_a_fault(script, guard, factor, batches=BATCHES):
    """From the second epoch on, the loss has a `factor`."""
    with open_run(script) as run:
        for epoch in run.epochs(3):
            for ids in run.batches(batches):
                guard(run, loss_of(run.model, ids) * (factor if epoch else 1))
    return run


@program(quick=["loss"], each=GUARDS)
def is_repaired_after_it_has_diverged(script, guard):
    script.expect_warning(STALLED)
    script.expect("steps before", train_with_a_fault(script, guard, math.nan).step, len(BATCHES))
    script.expect("steps", train_with_a_fault(script, guard, 1).step, 3 * len(BATCHES))
    with open_run(script, name="sound") as sound:
        train(sound, 3)
    script.expect_stored(new_model(), like=sound.materialize())


@program()
def is_repaired_on_two_ranks(script):
    def main(rank):
        for factor, epochs in ((math.nan, 1), (1, 3)):
            run = train_with_a_fault(script, skip_bad_gradient, factor, BATCHES[rank::2])
            script.expect(f"steps of rank {rank} with {factor}", run.step, 2 * epochs)

    script.expect_warning(STALLED)
    script.expect("exit codes", script.ranks(main), [0, 0])


@program(each=GUARDS)
def starts_again_unchanged(script, guard):
    script.expect_warning(STALLED)
    first = train_with_a_fault(script, guard, math.nan).materialize()
    script.expect("again", train_with_a_fault(script, guard, math.nan).materialize(), first)
    script.expect_stored(new_model(), like=first)


@program()
def recovers_by_itself(script):
    """It lowers a factor after an epoch without steps, and is interrupted in the next one."""

    def start(name, stops):
        with open_run(script, name=name) as run:
            run.state["factor"] = math.inf
            for epoch in run.epochs(3):
                if epoch == 2 and stops:
                    raise KeyboardInterrupt
                for ids in run.batches(BATCHES):
                    skip_bad_loss(run, loss_of(run.model, ids) * (run.state["factor"] if epoch else 1))
                if epoch == 1:
                    run.state["factor"] = 0.5
        return run

    script.expect_warning("LoopWarning: run ")
    try:
        start("run", stops=True)
    except KeyboardInterrupt:
        script.expect("steps", start("run", stops=False).step, 2 * len(BATCHES))
    script.expect_stored(new_model(), like=start("calm", stops=False).materialize())
