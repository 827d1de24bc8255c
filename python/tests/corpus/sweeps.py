"""The tasks of one ``srun`` train apart, and hand runs to each other. Each waits 5 s when it takes one over."""

import contextlib
import os
import signal

from torch import nn

import evershard as es
from corpus import program
from corpus.parts import BATCHES, new_model, open_run, train
from corpus.script import eventually

STEP = {"SLURM_JOB_ID": 31, "SLURM_STEP_ID": 2, "SLURM_STEP_NUM_TASKS": 2}


def finish(script):
    with open_run(script) as run:
        train(run, 1)


def fail(script):
    with contextlib.suppress(MemoryError), open_run(script) as run:
        train(run, 1)
        raise MemoryError


def die(script):
    with open_run(script, lease=2) as run:
        train(run, 1)
        os.kill(os.getpid(), signal.SIGKILL)


def only_look(script):
    with open_run(script):
        pass


def pass_another_model(script):
    with contextlib.suppress(es.Conflict):
        open_run(script, nn.Sequential(nn.Embedding(24, 2), nn.Linear(2, 1)))


def continue_to(script, epochs, name="run", **options):
    with open_run(script, name=name, **options) as run:
        train(run, epochs)
    script.expect(f"steps of {name} after {epochs} epochs", run.step, epochs * len(BATCHES))


def expect_two_epochs(script):
    with open_run(script, name="alone") as alone:
        train(alone, 2)
    script.expect_stored(new_model(), like=alone.materialize())


@program(each={one.__name__: {"first": one} for one in (finish, fail, die)})
def another_task_continues_a_trial(script, first):
    script.wait(script.start(first, script, **STEP, SLURM_PROCID=0))
    eventually(lambda: script.cluster.jobs()[0]["workers"][0]["state"] != "live")
    options = {"lease": 2} if first is die else {}
    second = script.start(lambda: continue_to(script, 2, **options), **STEP, SLURM_PROCID=1)
    script.expect("exit codes", script.wait(second), [0])
    expect_two_epochs(script)


@program(each={one.__name__: {"first": one} for one in (only_look, pass_another_model)})
def a_task_opens_a_trial_without_training_it(script, first):
    finish(script)
    codes = script.wait(script.start(first, script, **STEP, SLURM_PROCID=0))
    codes += script.wait(script.start(continue_to, script, 2, **STEP, SLURM_PROCID=1))
    script.expect("exit codes", codes, [0, 0])
    expect_two_epochs(script)


@program()
def each_task_opens_its_own_trial_twice(script):
    def main(name):
        for epochs in (1, 2):
            continue_to(script, epochs, name)

    tasks = [script.start(main, name, **STEP, SLURM_PROCID=task) for task, name in enumerate(["run", "other"])]
    script.expect("exit codes", script.wait(*tasks), [0, 0])
    expect_two_epochs(script)
