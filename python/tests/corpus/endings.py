"""Which layers readers get, if a script changes them after its last step."""

import copy
import math

import torch

from corpus import Difference, program
from corpus.parts import BATCHES, IDS, loss_of, new_model, open_run, step, train

#: With this, the table is too large for an operation on its whole weight.
LARGE = {"max_pull_bytes": 200}
LEFT = [Difference("Readers and the next stage get the layers with which the script leaves", fields=("stored",))]


def evaluate(run, is_training=False):
    run.model.train(is_training)
    with torch.no_grad():
        for ids in run.batches(BATCHES):
            run.model(ids)


def update_by_hand(run):
    for ids in run.batches(BATCHES):
        run.model.zero_grad()
        loss_of(run.model, ids).backward()
        run.module[2].weight.data -= 0.1 * run.module[2].weight.grad


def head_of(run, factor=1.0):
    return {key: factor * one for key, one in run.module[2].state_dict().items()}


def by_loading(run, head):
    run.module[2].load_state_dict(head)


def by_copying(run, head):
    for key, parameter in run.module[2].named_parameters():
        parameter.data.copy_(head[key])


def plain_state(run):
    return copy.deepcopy(run.materialize().state_dict())


def prune(run):
    run.module[2].weight.data[0, :2] = 0


SWAPS = {"load": {"put": by_loading}, "copy": {"put": by_copying}}


@program(quick=True)
def swaps_the_layers_of_a_large_model(script):
    with open_run(script, convert=LARGE) as run:
        train(run, 2)
        trained = copy.deepcopy(run.module.state_dict())
        run.module.load_state_dict({**trained, "2.weight": 0.5 * trained["2.weight"]})
        evaluate(run)
        run.module.load_state_dict(trained)
    script.expect_stored(new_model(), like=run.materialize())
    with open_run(script, convert=LARGE, stage="later") as later:
        evaluate(later)
    script.expect("next stage", later.materialize(), run.materialize())


@program(quick=["copy"], each=SWAPS)
def swaps_back_and_prunes_for_an_export(script, put):
    with open_run(script) as run:
        train(run, 1)
        result = plain_state(run)
        trained = head_of(run)
        put(run, head_of(run, 0.5))
        evaluate(run)
        put(run, trained)
    prune(run)
    torch.save(plain_state(run), "pruned.pt")
    script.expect_stored(new_model(), like=result)


@program(differences=LEFT)
def compares_several_heads(script):
    """It ends with one that no loop has seen."""
    with open_run(script) as run:
        train(run, 1)
        for head in [head_of(run, factor) for factor in (0.5, 2.0)]:
            by_loading(run, head)
            evaluate(run)
        by_loading(run, head_of(run, 0.0))
    script.expect_stored(new_model(), like=run.materialize())


@program(quick=["load"], each=SWAPS)
def tunes_by_hand_and_then_swaps(script, put):
    with open_run(script) as run:
        train(run, 1)
        update_by_hand(run)
        tuned = head_of(run)
        put(run, head_of(run, 0.5))
        evaluate(run)
        put(run, tuned)
    script.expect_stored(new_model(), like=run.materialize())


@program()
def keeps_averaged_layers_with_new_statistics(script):
    with open_run(script, new_model(batchnorm=True)) as run:
        train(run, 1)
        by_loading(run, head_of(run, 0.5))
        evaluate(run, is_training=True)
    script.expect_stored(new_model(batchnorm=True), like=run.materialize())


AFTERWARDS = {
    "prune": {"change": prune},
    "load": {"change": lambda run: by_loading(run, head_of(run, 0.0))},
}


@program(quick=["prune"], each=AFTERWARDS, differences=LEFT)
def tunes_by_hand_and_then_changes_a_layer(script, change):
    with open_run(script) as run:
        train(run, 1)
        update_by_hand(run)
        change(run)
    script.expect_stored(new_model(), like=run.materialize())


EXPORTS = {
    "halve": {"change": lambda run: run.module[2].half()},
    "replace": {"change": lambda run: run.module.pop(2)},
}


@program(each=EXPORTS)
def tunes_by_hand_and_then_exports(script, change):
    with open_run(script) as run:
        train(run, 1)
        update_by_hand(run)
        result = plain_state(run)
        change(run)
    script.expect_stored(new_model(), like=result)


@program(
    quick=["nan"],
    each={
        "nan": {"bad": math.nan, "has_epochs": False},
        "infinity": {"bad": math.inf, "has_epochs": False},
        "overflow": {"bad": 1e30, "has_epochs": False},
        "epochs": {"bad": math.nan, "has_epochs": True},
    },
)
def stops_at_a_bad_batch(script, bad, has_epochs):
    def has_stopped():
        for ids, scale in run.batches(list(zip(BATCHES, [1.0, 1.0, bad, 1.0]))):
            rows = scale * run.module[0](ids)
            loss = run.module[1:](rows).square().mean() + rows.square().mean()
            if not math.isfinite(loss.item()):
                return True
            step(run, loss)
        return False

    with open_run(script, new_model(batchnorm=True)) as run:
        states = []
        run.after_step(lambda: states.append(plain_state(run)))
        for _ in run.epochs(2) if has_epochs else range(2):
            if has_stopped():
                break
    script.expect("steps", run.step, 2)
    script.expect_stored(new_model(batchnorm=True), like=states[-1])


@program()
def has_masks_and_placeholders_that_are_not_finite(script):
    def build():
        model = new_model(batchnorm=True)
        model.register_buffer("unknown", torch.tensor([math.nan, math.inf]))
        model.register_buffer("mask", torch.zeros(2))
        return model

    with open_run(script, build()) as run:
        train(run, 1)
        run.module.mask[0] = -math.inf
        evaluate(run, is_training=True)
    script.expect_stored(build(), like=run.materialize())


@program()
def estimates_statistics_before_a_break(script):
    with open_run(script, new_model(batchnorm=True)) as run:
        for ids in run.batches(BATCHES):
            if run.step == 3:
                with torch.no_grad():
                    run.model(IDS)
                break
            step(run, loss_of(run.model, ids))
    script.expect_stored(new_model(batchnorm=True), like=run.materialize())
