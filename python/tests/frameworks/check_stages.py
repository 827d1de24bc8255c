"""A trainer's new stage changes the model, and continues exactly from the commit that begins it."""

import contextlib

import pytest
import torch
import transformers_scripts
from lightning_models import IDS, LOADER, RULE, Crash, Ranker, outputs, trainer_in
from torch import nn

import evershard as es
import evershard.torch as est


def widen(stored, initial):
    initial[tuple(map(slice, stored.shape))] = stored
    return initial


class Wider(Ranker):
    def __init__(self, crash_at=None):
        super().__init__(crash_at)
        self.head, self.items, self.bias = nn.Linear(6, 1), nn.Embedding(len(IDS), 6), nn.Embedding(len(IDS), 1)

    def forward(self, ids):
        return super().forward(ids) + self.bias(ids)


@pytest.mark.parametrize("crash_at", [0, 2])
def test_lightning(small, name, tmp_path, crash_at):
    def fit(name, module, stage):
        trainer = trainer_in(tmp_path, max_epochs=2, enable_checkpointing=False)
        est.run_trainer(small, name, trainer, RULE, stage=stage, migrate={"": widen}, directory=tmp_path)
        with contextlib.suppress(Crash):
            trainer.fit(module, LOADER, LOADER)
            return trainer.global_step, outputs(module)

    expected = [fit(f"{name}-calm", module, stage) for module, stage in ((Ranker(), "1"), (Wider(), "2"))][1]
    fit(name, Ranker(), "1")
    assert fit(name, Wider(crash_at), "2") is None and small.table(f"{name}.items").dim == 6
    assert fit(name, Wider(), "2") == expected and expected[0] == 8


@pytest.mark.parametrize("crash_at", [0, 2])
def test_transformers(small, name, tmp_path, crash_at):
    def train(name, stage, crash_at=None):
        model = transformers_scripts.llama()
        if stage == "2":
            model.resize_token_embeddings(transformers_scripts.TOKENS + 2, mean_resizing=False)
        given = {"callbacks": [transformers_scripts.Crash(crash_at)]}
        trainer = transformers_scripts.trainer_in(tmp_path, model, given=given)
        rule = transformers_scripts.RULE if stage == "1" else es.Adagrad(lr=0.1)
        est.run_trainer(small, name, trainer, rule, stage=stage, migrate={"lm_head": widen}, directory=tmp_path)
        with contextlib.suppress(MemoryError):
            assert trainer.train().global_step == 3
            return transformers_scripts.weights_of(trainer)

    expected = [train(f"{name}-calm", stage) for stage in "12"][1]
    train(name, "1")
    assert train(name, "2", crash_at) is None
    torch.testing.assert_close(train(name, "2"), expected, rtol=0, atol=0)
