"""Which stops a later start of Lightning's trainer continues, and with which result."""

import contextlib
import time
from pathlib import Path

import pytest
import pytorch_lightning as pl
import torch
import torchmetrics
from check_lightning import Module, Samples, Unsized, tensors
from check_lightning_files import on_ranks, team  # noqa: F401
from lightning_models import LOADER, RULE, Crash, Ranker, outputs, trainer_in
from pytorch_lightning.callbacks import EarlyStopping, ModelCheckpoint, Timer
from torch.utils.data import DataLoader
from torch_models import ADAGRAD, adagrad

import evershard as es
import evershard.torch as est
from evershard._frameworks.lightning.state import TrainerState

# ruff: noqa: F811
pytestmark = pytest.mark.filterwarnings("error::evershard.EvershardWarning")


class Deadline(pl.Callback):
    """Its clock is the count of batches, and each start has another limit."""

    def __init__(self, batches, hook="on_train_batch_end"):
        self.batches = batches
        setattr(self, hook, self.check)

    def check(self, trainer, *_):
        trainer.should_stop |= trainer.fit_loop.total_batch_idx + 1 >= self.batches


class SavingDeadline(Deadline, pl.callbacks.Checkpoint):
    pass


class Budget(pl.Callback):
    def __init__(self, batches):
        self.left = batches

    def on_train_batch_end(self, trainer, *_):
        self.left -= 1
        trainer.should_stop |= self.left == 0


class StatefulBudget(Budget):
    def state_dict(self):
        return {"left": self.left}

    def load_state_dict(self, state):
        self.left = state["left"]


@pytest.fixture
def fit(team, tmp_path):
    def fit(*callbacks, name="run", module=None, options=None, **arguments):
        trainer = trainer_in(tmp_path / name, *callbacks, **arguments)
        est.run_trainer(team, name, trainer, RULE, **options or {})
        trainer.fit(module or Ranker(), LOADER, LOADER)
        return trainer

    return fit


def result_of(trainer):
    return trainer.global_step, trainer.current_epoch, outputs(trainer.lightning_module)


# An epoch has five batches.
@pytest.mark.parametrize(
    ("deadline", "arguments", "scheduler", "ends"),
    [
        (Deadline, {}, "plateau", [3, 5, 7]),
        (Deadline, {"accumulate_grad_batches": 2, "val_check_interval": 2}, "epoch", [2, 3, 9]),
        (Deadline, {"is_unsized": True}, "step", [3, 5]),
        (Deadline, {"min_epochs": 1}, "epoch", [2, 7]),
        (lambda at: Deadline(at, "on_train_batch_start"), {}, "step", [3, 10]),
        (lambda at: Deadline(at, "on_train_epoch_end"), {}, "plateau", [5, 10]),
        (SavingDeadline, {}, "epoch", [3, 7]),
    ],
    ids=["batch's end", "accumulated", "no length", "min_epochs", "batch's start", "epoch's end", "checkpoint"],
)
def test_jobs_with_a_time_limit_end_as_one_long_job(team, tmp_path, deadline, arguments, scheduler, ends):
    def job(name, end):
        pl.seed_everything(0, verbose=False)
        module = Module({"scheduler": scheduler}, lambda one: est.Optimizer(one, local=adagrad(one)))
        best = ModelCheckpoint(tmp_path / name, monitor="val")
        stopping = EarlyStopping("val", patience=9)
        given = {key: one for key, one in arguments.items() if key != "is_unsized"}
        trainer = trainer_in(tmp_path, deadline(end), Budget(99), best, stopping, max_epochs=3, **given)
        est.run_trainer(team, name, trainer, ADAGRAD, overlap=True)
        train = DataLoader(Unsized(), None) if "is_unsized" in arguments else DataLoader(Samples(5), 8, shuffle=True)
        trainer.fit(module, train, DataLoader(Samples(2).ids, 8))
        return {
            "counts": [trainer.fit_loop.total_batch_idx + 1, trainer.current_epoch, stopping.wait_count],
            "weights": tensors(module.state_dict()),
            "epochs": module.epochs,
            "best": tensors(torch.load(best.best_model_path)["state_dict"]),
        }

    reached = [job("jobs", end)["counts"][0] for end in ends]
    assert reached == [max(end, 5 * arguments.get("min_epochs", 0)) for end in ends]
    torch.testing.assert_close(job("jobs", 99), job("whole", 99), rtol=0, atol=0)


@pytest.mark.parametrize("hook", ["batch", "epoch", "module"])
def test_a_limit_on_the_clock_starts_again(fit, hook):
    class Clock(pl.Callback):
        def __init__(self, seconds):
            self.seconds = seconds

        def on_train_epoch_start(self, *_):
            self.began = time.monotonic()

        def on_train_batch_end(self, trainer, module, outputs, batch, index):
            assert outputs["loss"] > 0 and len(batch) == 4
            trainer.should_stop |= hook == "batch" and time.monotonic() - self.began > self.seconds

        def on_train_epoch_end(self, trainer, module):
            trainer.should_stop |= hook == "epoch" and time.monotonic() - self.began > self.seconds

    class Timed(Ranker):
        def on_train_batch_end(self, *_):
            self.trainer.should_stop |= hook == "module" and time.monotonic() > deadline

    steps = []
    for seconds in (0, 0, 3600):
        deadline = time.monotonic() + seconds
        steps.append((trainer := fit(Clock(seconds), module=Timed())).global_step)
    assert steps == ([4, 4, 16] if hook == "epoch" else [1, 1, 16])
    assert result_of(trainer) == result_of(fit(name="whole"))


def test_max_time_covers_all_starts_and_may_be_raised(fit, monkeypatch):
    def steps_within(seconds):
        return fit(max_time={"seconds": seconds})

    def elapsed(timer, stage="train"):
        return trainers[-1].global_step if trainers else 0

    trainers = []
    monkeypatch.setattr(Timer, "time_elapsed", elapsed)
    monkeypatch.setattr(Timer, "setup", lambda _, trainer, *__, **___: trainers.append(trainer))
    assert [steps_within(seconds).global_step for seconds in (3, 3, 6)] == [3, 3, 6]
    assert result_of(steps_within(99)) == result_of(fit(name="whole"))


class Patience(pl.Callback):
    """Stops at exactly its second bad epoch, and reads what the end of the epoch resets."""

    def __init__(self):
        self.bad = 0

    def on_train_epoch_end(self, trainer, module):
        self.bad += int(module.count.compute() == 4 and len(module.seen) == 4)
        trainer.should_stop |= self.bad == 2 and trainer.current_epoch == 1


class Counting(Ranker):
    def __init__(self):
        super().__init__()
        self.count = torchmetrics.SumMetric()
        self.seen = []

    def on_train_batch_end(self, outputs, batch, index):
        self.count.update(1)
        self.seen.append(index)

    def on_train_epoch_end(self):
        self.count.reset()
        self.seen.clear()


class OfLoss(pl.Callback):
    def on_train_batch_end(self, trainer, module, outputs, batch, index):
        trainer.should_stop |= bool(outputs["loss"] > 0) and batch[0] == 8


@pytest.mark.parametrize(
    ("make", "end"),
    [
        (lambda _: [Patience()], 8),
        (lambda _: [OfLoss()], 3),
        (lambda _: [Budget(3)], 3),
        (lambda _: [StatefulBudget(3)], 3),
        (lambda start: [Deadline(3 + 9 * start, "on_validation_end")], 4),
        (lambda _: [EarlyStopping("val", patience=1)], 12),
        (lambda start: [Deadline(12 + 9 * start), EarlyStopping("val", patience=1)], 12),
        (lambda start: [Deadline(12 + 9 * start, "on_train_epoch_end"), EarlyStopping("val", patience=1)], 12),
        (lambda start: [Deadline(8 + 9 * start, "on_train_epoch_end"), Patience()], 8),
    ],
    ids=["patience", "loss", "count", "state", "validation", "early", "at a batch", "at an epoch", "two reasons"],
)
def test_verdicts_are_final(fit, make, end):
    results = [result_of(fit(*make(start), module=Counting())) for start in range(3)]
    assert results[0][0] == end and results[0] == results[1] == results[2]


@pytest.mark.parametrize(("accumulated", "ends"), [(1, [3, 6, 9]), (2, [2, 4, 6])])
def test_a_budget_of_batches_continues_if_the_script_asks(fit, accumulated, ends):
    given = {"options": {"if_stopped": "continue"}, "accumulate_grad_batches": accumulated}
    assert [fit(Budget(3), **given).global_step for _ in ends] == ends
    assert result_of(fit(**given)) == result_of(fit(name="whole", **given))


@pytest.mark.parametrize("hook", ["on_train_batch_end", "on_train_epoch_end"])
@pytest.mark.parametrize("first", [{}, {"if_stopped": "finish"}])
def test_finish_makes_a_stop_final(fit, hook, first):
    assert fit(Deadline(4, hook), options=first).global_step == 4
    assert fit(Deadline(99, hook), options={"if_stopped": "finish"}).global_step == 4


def test_a_stop_of_release_0_9_0_stays_final(fit, monkeypatch):
    def older(state):
        return {key: one for key, one in current(state).items() if key != "pause"}

    current = TrainerState.state_dict
    with monkeypatch.context() as patch:
        patch.setattr(TrainerState, "state_dict", older)
        stopped = result_of(fit(Deadline(3), options={"if_stopped": "finish"}))
    assert result_of(fit(Deadline(99))) == stopped


def test_a_hook_that_cannot_be_called_again_stops_the_start(fit):
    class OfText(Ranker):
        def training_step(self, ids):
            return {"loss": super().training_step(ids), "text": "secret"}

        def on_train_batch_end(self, outputs, *_):
            self.trainer.should_stop |= outputs["text"].islower() and self.global_step == 3

    assert fit(module=OfText()).global_step == 3
    with pytest.raises(es.InexactRestart, match=r"on_train_batch_end.*AttributeError.*if_stopped="):
        fit(module=OfText())
    assert fit(module=OfText(), options={"if_stopped": "continue"}).global_step == 16


def test_the_best_file_outlives_the_validation_of_a_stop(fit):
    class BestInside(Ranker):
        def validation_step(self, ids):
            self.log("val", float(self.global_step if self.global_step != 6 else 0))

    for end in (6, 99):
        trainer = fit(Deadline(end), ModelCheckpoint(monitor="val"), module=BestInside())
    assert torch.load(Path(trainer.checkpoint_callback.best_model_path))["global_step"] == 4


@pytest.mark.parametrize("hook", ["on_train_batch_end", "on_train_epoch_end"])
def test_a_test_of_the_best_file_does_not_change_how_a_job_continues(team, fit, hook):
    def job(name, end):
        trainer = fit(Deadline(end, hook), ModelCheckpoint(monitor="val"), name=name)
        last = result_of(trainer)
        trainer.validate(trainer.lightning_module, LOADER, ckpt_path="best", verbose=False)
        assert outputs(est.load(team, name, Ranker())) == outputs(trainer.lightning_module) != last[-1]
        return last, outputs(trainer.lightning_module)

    assert job("jobs", 11) == job("jobs", 11)
    assert job("jobs", 99) == job("whole", 99)
    best = job("staged", 11)[1]
    with contextlib.suppress(Crash):
        fit(module=(module := Ranker(crash_at=0)), name="staged", options={"stage": "next"})
    assert outputs(module) == best


def test_two_ranks_continue_after_a_time_limit_and_a_kill(fit, tmp_path):
    def starts():
        given = {"devices": 2, "strategy": "ddp", "enable_checkpointing": False}
        assert fit(Deadline(3), **given).global_step == 3
        with pytest.raises(Crash):
            fit(Deadline(99), module=Ranker(crash_at=3), **given)
        assert fit(Deadline(6, "on_train_epoch_end"), **given).global_step == 6
        assert result_of(fit(Deadline(99, "on_train_epoch_end"), **given)) == result_of(fit(name="whole", **given))

    assert on_ranks(2, starts) == [0, 0]
