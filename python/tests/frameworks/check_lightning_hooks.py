"""Under `run_trainer`, callbacks keep their attributes, and files do not trip ``step_timeout``."""

import contextlib
import io
import time

import pytest
import pytorch_lightning as pl
import torch
from check_lightning_files import LARGE, on_ranks, team  # noqa: F401
from lightning_models import LOADER, RULE, Crash, Ranker, outputs, trainer_in

import evershard as es
import evershard.torch as est
from evershard._frameworks.lightning.state import TrainerState

# ruff: noqa: F811
pytestmark = pytest.mark.filterwarnings("error::evershard.EvershardWarning")


class Decaying(pl.Callback):
    """Keeps its factor at a path of the checkpoint."""

    def __init__(self, *path, first_rank_only=False):
        self.path = path
        self.first_rank_only = first_rank_only
        self.factor = torch.tensor(1.0)

    def on_before_optimizer_step(self, trainer, module, optimizer):
        self.factor = 0.9 * self.factor
        module.head.bias.grad *= self.factor

    def on_save_checkpoint(self, trainer, module, checkpoint):
        if trainer.is_global_zero or not self.first_rank_only:
            self._parent(checkpoint)[self.path[-1]] = self.factor

    def on_load_checkpoint(self, trainer, module, checkpoint):
        self.factor = self._parent(checkpoint)[self.path[-1]]

    def _parent(self, checkpoint):
        return checkpoint[self.path[0]] if self.path[1:] else checkpoint


def fit(team, tmp_path, name, callbacks, crash_at=None, **options):
    trainer = trainer_in(tmp_path, *callbacks, max_epochs=2, enable_checkpointing=False, **options)
    est.run_trainer(team, name, trainer, RULE, overlap=True)
    with contextlib.suppress(Crash):
        trainer.fit(module := Ranker(crash_at), LOADER, LOADER)
        return outputs(module)


def with_lambdas():
    inner = Decaying("lambda")
    hooks = ("on_before_optimizer_step", "on_save_checkpoint", "on_load_checkpoint")
    return pl.callbacks.LambdaCallback(**{name: getattr(inner, name) for name in hooks})


def test_the_attributes_of_callbacks_survive_restarts(team, tmp_path):
    def callbacks():
        paths = [("factor",), ("callbacks", "mine"), ("state_dict", "average"), ("epoch",)]
        return [*(Decaying(*path) for path in paths), with_lambdas()]

    for crash_at in (2, 4, 7):
        assert fit(team, tmp_path, "run", callbacks(), crash_at) is None
    assert fit(team, tmp_path, "run", callbacks()) == fit(team, tmp_path, "calm", callbacks())


def test_no_step_calls_a_checkpoint_hook(team, tmp_path):
    def note(*_):
        calls.append(True)

    calls = []
    for crash_at in (2, None):
        fit(
            team,
            tmp_path,
            "run",
            [pl.callbacks.LambdaCallback(on_save_checkpoint=note, on_load_checkpoint=note)],
            crash_at,
        )
    assert not calls


class InFile(Decaying):
    def on_load_checkpoint(self, trainer, module, checkpoint):
        self.factor = torch.load(checkpoint["path"])


def test_the_entries_and_files_that_release_0_9_0_has_stored_are_loaded(team, tmp_path, monkeypatch):
    def older(state):
        path = str(tmp_path.resolve() / "factor.pt")
        torch.save(second.factor, file := io.BytesIO())
        effects = {"files": {"InFile/0": [path]}, "contents": {"InFile/0": {path: file.getvalue()}}, "stopped": []}
        hooks = {"Decaying/0": [(("factor",), first.factor)], "InFile/0": [(("path",), path)]}
        return {
            **current(state),
            "module": None,
            "hooks": {**hooks, "evershard effects": [(("evershard effects",), effects)]},
        }

    first, second, current = Decaying("factor"), InFile(), TrainerState.state_dict
    with monkeypatch.context() as patch:
        patch.setattr(TrainerState, "state_dict", older)
        patch.setattr("evershard._run.values.keeping.Values.state_dict", lambda _: {})
        fit(team, tmp_path, "run", [first, second], 3)
    found, expected = (fit(team, tmp_path, name, [Decaying("factor"), InFile()]) for name in ("run", "calm"))
    assert found == expected and not (tmp_path / "factor.pt").exists()


def test_each_rank_keeps_its_own_attributes(team, tmp_path):
    def start(name, crash_at=None):
        callbacks = [Decaying("factor", first_rank_only=True)]
        found = fit(team, tmp_path, name, callbacks, crash_at, devices=2, strategy="ddp")
        torch.save(found, tmp_path / f"{name}-{torch.distributed.get_rank()}")

    assert on_ranks(2, lambda: (start("run", 3), start("run"), start("calm"))) == [0, 0]
    assert torch.load(tmp_path / "run-1") == torch.load(tmp_path / "calm-1")


def test_no_rank_times_the_checkpoint_of_a_file_or_its_removal(team, tmp_path):
    def delay(owner, method):
        def slow(*args):
            if method not in delayed:
                delayed.append(method)
                time.sleep(1.5 * seconds)
            return original(*args)

        original = getattr(owner, method)
        setattr(owner, method, slow)

    def start():
        # The first is called while the run waits for the servers.
        delay(es.cluster, "_log_incomplete"), delay(es.Cluster, "delete_checkpoint")
        trainer = trainer_in(tmp_path, pl.callbacks.ModelCheckpoint(tmp_path), max_epochs=3, devices=2, strategy="ddp")
        schedule = es.CheckpointEvery((tmp_path / "target").as_uri(), seconds=3600)
        est.run_trainer(team, "run", trainer, RULE, convert=LARGE, checkpoints=schedule, step_timeout=seconds)
        trainer.fit(Ranker(), LOADER, LOADER)
        assert len(delayed) == 2 * trainer.is_global_zero

    seconds = 6
    delayed = []
    assert on_ranks(2, start) == [0, 0]
