"""A trainer that has lost its local state goes back to its recovery point, and ends with the same bits."""

import signal

import lightning_models
import pytest
import transformers_scripts
from conftest import CALM

import evershard as es
import evershard.torch as est

EVERY_TWO = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2}


@pytest.fixture(scope="module")
def endpoints(binary, tmp_path_factory):
    """Without mirrors, a new directory stands for the loss of every machine."""
    home = str(tmp_path_factory.mktemp("recovery"))
    with es.local(1, 1, home, durability="memory", server_args=[*CALM, "--mirror-bytes=0"]) as cluster:
        yield cluster.endpoints


def test_transformers(endpoints, tmp_path):
    def start(name, host, *point):
        case = {"arguments": {"max_steps": 7, **EVERY_TWO}, "options": {"directory": tmp_path / host, "lease": 2}}
        return transformers_scripts.start(case, tmp_path / name, endpoints, *point)

    expected = start("calm", "calm-host")
    assert start("run", "lost", ("on_step_begin", 5)) is None
    found = start("run", "new")
    assert transformers_scripts.trained_steps(found) == [1, 2, 3, 4, 5, 6]
    transformers_scripts.assert_equal(found, expected)


def test_lightning(endpoints, tmp_path):
    def fit(case, directory, host, kill_at=None):
        def training_step(ids):
            if module.global_step == kill_at:
                signal.raise_signal(signal.SIGKILL)
            steps.append(module.global_step)
            return lightning_models.Ranker.training_step(module, ids)

        steps = []
        module = lightning_models.Ranker()
        module.training_step = training_step
        trainer = lightning_models.trainer_in(directory, max_epochs=2)
        options = {"directory": tmp_path / host, "lease": 2, "harmless": ["*"], "resident": False}
        est.run_trainer(es.connect(endpoints), f"lightning-{directory.name}", trainer, lightning_models.RULE, **options)
        trainer.fit(module, lightning_models.LOADER, lightning_models.LOADER)
        return steps, lightning_models.outputs(module)

    def start(name, *arguments):
        return transformers_scripts.start({}, tmp_path / name, *arguments, script=fit)

    steps, expected = start("calm", "calm-host")
    assert start("run", "lost", 6) is None
    assert start("run", "new") == (steps[1:], expected)
