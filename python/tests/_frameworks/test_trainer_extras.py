"""The extras ``transformers`` and ``lightning`` install the tested versions, and each trainer restarts exactly.

frameworks/ has the other tests of both. These run in processes of their own, because importing either library changes
what the package does, for example on SIGUSR1.
"""

import importlib.util
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

import evershard as es
import evershard.torch as est
from evershard._frameworks.lightning import private as lightning
from evershard._frameworks.transformers import private as transformers

ROOT = Path(__file__).parents[3]
RULE = es.SGD(lr=0.1)
STEPS = 7


class Regression(nn.Module):
    def __init__(self, crash_at):
        super().__init__()
        torch.manual_seed(0)
        self.items = nn.Embedding(16, 4)
        self.head = nn.Sequential(nn.Dropout(0.2), nn.Linear(4, 1))
        self.calls_left = crash_at

    def forward(self, ids):
        self.calls_left -= 1
        if not self.calls_left:
            raise MemoryError
        return {"loss": (self.head(self.items(ids)) - 1).square().mean()}


def train_with_transformers(model, attach, is_mistaken):
    from transformers import Trainer, TrainingArguments

    options = {"optim": "sgd", "learning_rate": RULE.lr, "per_device_train_batch_size": 4, "max_steps": STEPS}
    arguments = TrainingArguments("output", use_cpu=True, save_strategy="no", report_to=[], **options)
    optimizer = torch.optim.SGD(model.head.parameters(), lr=RULE.lr) if is_mistaken else None
    trainer = Trainer(model, arguments, train_dataset=[{"ids": at} for at in range(16)], optimizers=(optimizer, None))
    attach(trainer)
    trainer.train()


def train_with_lightning(model, attach, is_mistaken):
    import pytorch_lightning as pl

    class Module(pl.LightningModule):
        def training_step(self, ids):
            return self.model(ids)["loss"]

        def configure_optimizers(self):
            local = torch.optim.SGD(self.parameters(), lr=0.5 if is_mistaken else RULE.lr)
            return est.Optimizer(self, local=local) if hasattr(model.items, "table") else local

    module = Module()
    module.model = model
    trainer = pl.Trainer(accelerator="cpu", max_steps=STEPS, barebones=True)
    attach(trainer)
    trainer.fit(module, torch.utils.data.DataLoader(range(16), 4, shuffle=True))


TRAINERS = {"transformers": train_with_transformers, "pytorch_lightning": train_with_lightning}


def compare_starts(library, endpoints):
    def start(name, crash_at=0, is_mistaken=False):
        def attach(trainer):
            if name:
                est.run_trainer(cluster, name, trainer, RULE, **options)

        model = Regression(crash_at)
        TRAINERS[library](model, attach, is_mistaken)
        return est.materialize(model).state_dict(), -model.calls_left

    options = {"directory": ".", "harmless": ["*.calls_left"]}
    cluster = es.connect(endpoints.split(","), namespace=library)
    # The script's optimizer would train the table at another rate than the rule, or not at all.
    with pytest.raises(ValueError, match=r"would (still )?train"):
        start("failed", is_mistaken=True)
    with pytest.raises(MemoryError):
        start("failed", crash_at=6)
    weights, steps = start("failed")
    assert steps == STEPS - 5
    torch.testing.assert_close(weights, start("calm")[0], rtol=0, atol=0)
    torch.testing.assert_close(weights, start(None)[0])


@pytest.mark.parametrize("library", TRAINERS)
def test_a_trainer_restarts_exactly_and_matches_its_plain_self(small, tmp_path, library):
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is missing: run `make setup`")
    paths = [str(Path(es.__file__).parents[1]), os.environ.get("PYTHONPATH", "")]
    environment = {**os.environ, "HF_HUB_OFFLINE": "1", "PYTHONPATH": os.pathsep.join(filter(None, paths))}
    command = [sys.executable, __file__, library, ",".join(small.endpoints)]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=600)
    assert result.returncode == 0, result.stderr


def test_the_extras_and_the_tests_have_the_supported_versions():
    extras = (ROOT / "pyproject.toml").read_text()
    requirements = (ROOT / "python/tests/frameworks/requirements.txt").read_text()
    tested = dict(re.findall(r"^([\w-]+)==(\d+\.\d+)", requirements, re.MULTILINE))
    for package, version in transformers.TESTED.items():
        assert f'"{package}=={version}.*"' in extras
        assert tested[package] == version
    major, minor = lightning.NEWEST
    assert '"pytorch-lightning>={}.{},<{}.{}"'.format(*lightning.OLDEST, major, minor + 1) in extras
    assert tested["pytorch-lightning"] == f"{major}.{minor}"


if __name__ == "__main__":
    compare_starts(*sys.argv[1:])
