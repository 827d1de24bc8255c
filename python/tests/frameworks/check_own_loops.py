"""A subclass of transformers' trainer cannot train outside its run."""

import pytest
import torch
import transformers
from transformers_scripts import finish, llama, trainer_in

import evershard as es

pytestmark = pytest.mark.filterwarnings("error::evershard.EvershardWarning")


def train_by_hand(trainer, optimizer):
    for batch in trainer.get_train_dataloader():
        trainer.compute_loss(trainer.model, batch).backward()
        optimizer.step()


class Stepping(transformers.Trainer):
    def _inner_training_loop(self, **_):
        optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        for batch in self.get_train_dataloader():
            self.compute_loss(self.model, batch).backward()
            optimizer.step()


class Replacing(transformers.Trainer):
    def train(self, *_, **__):
        train_by_hand(self, self.create_optimizer())


class Delegating(transformers.Trainer):
    def train(self, *_, **__):
        return self.evaluate()


class Extending(transformers.Trainer):
    def _inner_training_loop(self, **arguments):
        self.step = 0
        train_by_hand(self, torch.optim.SGD(self.model.lm_head.parameters(), 0.1))
        self.model.zero_grad()
        return super()._inner_training_loop(**arguments)


@pytest.mark.parametrize("kind", [Stepping, Replacing])
def test_a_loop_that_gets_no_run_raises_before_its_first_step(small, name, tmp_path, kind):
    trainer = trainer_in(tmp_path, kind=kind)
    with pytest.raises(RuntimeError, match=rf"{kind.__name__} has a training loop of its own.*training_step\(\)"):
        finish(small, name, trainer)
    torch.testing.assert_close(trainer.model.state_dict(), llama().state_dict(), rtol=0, atol=0)


def test_other_subclasses_run(small, name, tmp_path):
    with pytest.warns(es.LoopWarning, match="has no tables and no steps"):
        finish(small, name, trainer_in(tmp_path, kind=Delegating))
    finish(small, name, trainer_in(tmp_path, kind=Extending))
    assert f"{name}.model.embed_tokens" in small.tables()
