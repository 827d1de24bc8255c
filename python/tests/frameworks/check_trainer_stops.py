"""Which stops of a callback a later start of transformers' trainer continues, and with which result."""

import shutil

import pytest
import safetensors.torch
import torch
import transformers
from transformers.trainer_callback import ExportableState
from transformers_scripts import RATE, RULE, Crash, Unsized, assert_equal, finish, samples, start, trainer_in

import evershard as es
import evershard.torch as est

pytestmark = pytest.mark.filterwarnings("error::evershard.EvershardWarning")
SGD = {"optim": "sgd", "learning_rate": RATE, "max_steps": 12, "logging_steps": 2}
BEST = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2}
BEST.update(load_best_model_at_end=True, metric_for_best_model="distance", greater_is_better=False)


class Budget(transformers.TrainerCallback):
    """Stops once this process has taken some steps."""

    def __init__(self, steps, hook="on_step_end", saves=False):
        self.left = steps
        self.saves = saves
        setattr(self, hook, self.check)

    def on_optimizer_step(self, *_, **__):
        self.left -= 1

    def check(self, args, state, control, **_):
        if self.left <= 0:
            control.should_training_stop = True
            control.should_save |= self.saves


class ExportedBudget(Budget, ExportableState):
    def state(self):
        return {"args": {}, "attributes": {}}


class StopAt(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop |= state.global_step == 3


class Counted(list):
    reads = 0

    def __getitem__(self, at):
        self.reads += 1
        return super().__getitem__(at)


def job(directory, *callbacks, data=None, **arguments):
    trainer = trainer_in(directory, data=data, given={"callbacks": list(callbacks)}, **{**SGD, **arguments})
    trainer.compute_metrics = lambda _: {"distance": abs(trainer.state.global_step - 2)}
    return trainer


def losses_of(trainer):
    return [line["loss"] for line in trainer.state.log_history if "loss" in line]


# An epoch has five batches.
@pytest.mark.parametrize(
    ("budget", "arguments", "ends"),
    [
        ((4,), {}, [4, 8, 12]),
        ((5,), {}, [5, 10, 12]),
        ((4,), {"gradient_accumulation_steps": 2}, [4, 8, 12]),
        ((4,), {"data": Unsized(samples(10))}, [4, 8, 12]),
        ((4, "on_epoch_end"), {}, [5, 10, 12]),
        ((3, "on_save"), {"save_strategy": "steps", "save_steps": 2}, [4, 8, 12]),
        ((4,), BEST, [4, 8, 12]),
    ],
    ids=["inside", "boundary", "accumulated", "no length", "epoch's end", "save", "best"],
)
@pytest.mark.parametrize("overlap", [False, True])
def test_jobs_with_a_time_limit_end_as_one_long_job(small, name, tmp_path, budget, arguments, ends, overlap):
    def note_last(trainer):
        original = trainer._finalize_training
        trainer._finalize_training = lambda *args: last.append(est.materialize(trainer.model)) or original(*args)
        return trainer

    last = []
    for end in ends:
        trainer = note_last(job(tmp_path / "jobs", Budget(*budget), **arguments))
        weights = finish(small, name, trainer, if_stopped="continue", overlap=overlap)
        assert trainer.state.global_step == end
    whole = note_last(job(tmp_path / "whole", **arguments))
    torch.testing.assert_close(weights, finish(small, f"{name}-whole", whole), rtol=0, atol=0)
    torch.testing.assert_close(last[-2].state_dict(), last[-1].state_dict(), rtol=0, atol=0)
    assert losses_of(trainer) == losses_of(whole)


class Deadline(transformers.TrainerCallback):
    def __init__(self, step):
        self.step, self.calls = step, 0

    def on_step_end(self, args, state, control, **_):
        self.calls += 1
        control.should_training_stop |= state.global_step >= self.step


class Patience(transformers.TrainerCallback):
    def __init__(self):
        self.scores = []

    def on_step_end(self, args, state, control, **_):
        self.scores.append(state.global_step)
        control.should_training_stop |= len(self.scores) == 5


def test_by_default_a_time_limit_ends_and_early_stopping_lasts(small, name, tmp_path):
    def steps_after(step, **options):
        trainer = job(tmp_path, deadline := Deadline(step), Patience())
        finish(small, name, trainer, **options)
        return trainer.state.global_step, deadline.calls

    assert [steps_after(3), steps_after(9, if_stopped="finish"), steps_after(3)] == [(3, 3)] * 3
    assert [steps_after(9), steps_after(9), steps_after(9)] == [(5, 5)] * 3


def test_a_budget_of_steps_lasts_until_the_script_asks_to_continue(small, name, tmp_path, capsys):
    def steps_after(*callbacks, resume=None, **options):
        trainer = job(tmp_path, *callbacks)
        est.run_trainer(small, name, trainer, RULE, directory=tmp_path, **options)
        return trainer.train(resume).global_step

    assert [steps_after(Budget(3)), steps_after(Budget(3), resume=True), steps_after(if_stopped="finish")] == [3, 3, 3]
    assert "stopped at step 3 by Budget: if that was a time limit, pass if_stopped=" in capsys.readouterr().err
    with pytest.raises(MemoryError):
        steps_after(Budget(3), Crash(3), if_stopped="continue")
    assert [steps_after(Budget(3), if_stopped="continue"), steps_after(if_stopped="continue")] == [6, 12]


@pytest.mark.parametrize("arguments", [{}, BEST], ids=["plain", "best"])
def test_a_start_without_the_option_reads_nothing_and_changes_nothing(small, name, tmp_path, arguments):
    def attempt(name, steps, **options):
        data = Counted(samples(10))
        trainer = job(tmp_path / name, Budget(steps), data=data, **arguments)
        finish(small, name, trainer, **options)
        return data.reads, losses_of(trainer)

    attempt(name, 8)
    assert attempt(name, 8)[0] == 0
    assert attempt(name, 8, if_stopped="continue")[1] == attempt(f"{name}-whole", 20)[1]


@pytest.mark.parametrize(
    ("make", "end"),
    [
        (lambda: [StopAt()], 3),
        (lambda: [ExportedBudget(3)], 3),
        (lambda: [Budget(3, "on_evaluate")], 4),
        (lambda: [Budget(3, "on_log")], 4),
        (lambda: [transformers.EarlyStoppingCallback(2)], 6),
        (lambda: [Budget(6), transformers.EarlyStoppingCallback(2)], 6),
    ],
    ids=["lasting reason", "exported", "evaluation", "log", "early stopping", "early stopping at the limit"],
)
def test_other_stops_are_final(small, name, tmp_path, make, end):
    results = []
    for _ in range(3):
        trainer = job(tmp_path, *make(), **BEST)
        results.append(finish(small, name, trainer, if_stopped="continue"))
        assert trainer.state.global_step == end
    torch.testing.assert_close(results[0], results[2], rtol=0, atol=0)


def test_resuming_from_a_checkpoint_does_not_end_a_stop_after_an_epoch(small, name, tmp_path):
    for resume in (None, True):
        trainer = job(tmp_path, Budget(3, "on_epoch_end"))
        est.run_trainer(small, name, trainer, RULE, directory=tmp_path)
        assert trainer.train(resume).global_step == 5


def test_missing_last_weights_stop_the_start(small, name, tmp_path):
    def go(**options):
        trainer = job(tmp_path, Budget(4), **BEST)
        weights = finish(small, name, trainer, **{"if_stopped": "continue", **options})
        return weights, trainer.state.global_step

    best = go()
    shutil.rmtree(tmp_path / "output" / "checkpoint-4")
    with pytest.raises(es.InexactRestart, match=r"checkpoint-4.*put it back"):
        go()
    torch.testing.assert_close(go(if_stopped="finish"), best, rtol=0, atol=0)
    assert go(accept=["position"])[1] == 8


@pytest.mark.parametrize("limit", [4, 5], ids=["inside", "boundary"])
def test_a_higher_limit_continues_from_the_last_weights(small, name, tmp_path, limit):
    def go(name, max_steps, *callbacks):
        # An evaluation draws random numbers, and the last step has one.
        arguments = {**BEST, "eval_steps": 1, "max_steps": max_steps, "lr_scheduler_type": "constant"}
        return finish(small, name, job(tmp_path / name, *callbacks, **arguments))

    def last_weights(name):
        state = safetensors.torch.load_file(tmp_path / name / "output/checkpoint-8/model.safetensors")
        return {key: one for key, one in state.items() if one.is_floating_point()}

    best = go(name, limit)
    last = tmp_path / name / "output" / f"checkpoint-{limit}"
    hidden = last.rename(tmp_path / "hidden")
    with pytest.raises(es.InexactRestart, match="put it back"):
        go(name, 8)
    torch.testing.assert_close(go(name, limit), best, rtol=0, atol=0)
    hidden.rename(last)
    for crash_at in (limit, limit + 1):
        with pytest.raises(MemoryError):
            go(name, 8, Crash(crash_at))
    go(name, 8)
    go(f"{name}-whole", 8)
    torch.testing.assert_close(last_weights(name), last_weights(f"{name}-whole"), rtol=0, atol=0)


def test_two_ranks_continue_after_a_time_limit_and_a_kill(small, name, tmp_path):
    def limited(steps):
        def given(_):
            return {"callbacks": [Budget(steps)]}

        return {"arguments": {**SGD, **BEST}, "ranks": 2, "given": given, "options": {"if_stopped": "continue"}}

    assert start(limited(8), tmp_path / name, small.endpoints)["counts"][0] == 8
    assert start(limited(8), tmp_path / name, small.endpoints, ("on_step_begin", 8)) is None
    ours = start(limited(8), tmp_path / name, small.endpoints)
    assert_equal(ours, start(limited(20), tmp_path / f"{name}-whole", small.endpoints))


class Seen(transformers.Trainer):
    def compute_loss(self, model, inputs, **options):
        self.seen.append((self.state.global_step, inputs["labels"].tolist()))
        return super().compute_loss(model, inputs, **options)


@pytest.mark.parametrize(("before", "after"), [(4, 2), (2, 4), (4, 1)])
@pytest.mark.parametrize("crash_at", [2, 4, 5])
def test_another_batch_size_with_the_same_step_trains_each_sample_once(small, name, tmp_path, before, after, crash_at):
    def attempt(name, size, crash_at=None):
        options = {"per_device_train_batch_size": size, "gradient_accumulation_steps": 4 // size, "max_steps": -1}
        given = {"callbacks": [Crash(crash_at)]}
        trainer = trainer_in(tmp_path, data=samples(14), given=given, kind=Seen, num_train_epochs=2, **options)
        trainer.seen = seen.setdefault(name, [])
        finish(small, name, trainer)

    def by_step(name):
        return [(step, one) for step, batch in seen[name] for one in batch]

    seen = {}
    with pytest.raises(MemoryError):
        attempt(name, before, crash_at)
    attempt(name, after)
    attempt(f"{name}-whole", before)
    assert by_step(name) == by_step(f"{name}-whole")
