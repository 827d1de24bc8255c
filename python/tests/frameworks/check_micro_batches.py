"""Under `run_trainer` with ``overlap=True``, no micro-batch waits for the last step's commit."""

import pytorch_lightning as pl
import torch
import transformers
import transformers_scripts
from held_commits import HeldCommits
from lightning_models import RULE, Ranker, outputs, trainer_in
from torch.utils.data import DataLoader

import evershard.torch as est

STEPS, PASSES = 6, 3
#: The first step of a loop commits at once, so the second has no commit beside it.
HELD = [False] * 2 * PASSES + [True] * (STEPS - 2) * PASSES


def test_lightning(small, name, tmp_path, monkeypatch):
    class Note(pl.Callback):
        def on_after_backward(self, *_):
            seen.append(held.is_holding)

    def fit(overlap):
        options = {"max_epochs": 1, "accumulate_grad_batches": PASSES, "enable_checkpointing": False}
        trainer = trainer_in(tmp_path, Note(), limit_val_batches=0, **options)
        est.run_trainer(small, f"{name}-{overlap}", trainer, RULE, overlap=overlap, directory=tmp_path)
        trainer.fit(module := Ranker(), DataLoader(torch.arange(4 * STEPS * PASSES) % 7, 4))
        return outputs(module)

    held = HeldCommits(monkeypatch.setattr)
    seen = []
    assert fit(False) == fit(True)
    assert seen[STEPS * PASSES :] == HELD


def test_transformers(small, name, tmp_path, monkeypatch):
    class Note(transformers.TrainerCallback):
        def on_substep_end(self, *_, **__):
            seen.append(held.is_holding)

        on_pre_optimizer_step = on_substep_end

    def train(overlap):
        home = tmp_path / str(overlap)
        options = {"max_steps": STEPS, "gradient_accumulation_steps": PASSES, "given": {"callbacks": [Note()]}}
        trainer = transformers_scripts.trainer_in(home, data=transformers_scripts.samples(60), **options)
        est.run_trainer(small, f"{name}-{overlap}", trainer, transformers_scripts.RULE, overlap=overlap, directory=home)
        trainer.train()
        return transformers_scripts.weights_of(trainer)

    held = HeldCommits(monkeypatch.setattr)
    seen = []
    torch.testing.assert_close(train(False), train(True), rtol=0, atol=0)
    assert seen[STEPS * PASSES :] == HELD
