"""Under `run_trainer`, a run names the unkept values of the trainer and its callbacks, and nothing of plain ones."""

import random
import re

import datasets
import lightning_models
import pytest
import pytorch_lightning as pl
import tokenizers
import torch
import torchmetrics
import transformers
from torch.utils.data import DataLoader
from transformers_scripts import RULE, TOKENS, trainer_in

import evershard.torch as est
from evershard._run.values import unkept


@pytest.fixture(autouse=True)
def every_look(monkeypatch):
    monkeypatch.setattr(unkept, "_TIME_SHARE", 1)


def names_in(text):
    assert "cannot look" not in text
    lists = re.findall(r"does not keep (.*?)(?: and \d+ more)?, so", text)
    return {name for found in lists for name in found.split(", ")}


class Plain(lightning_models.Ranker):
    def __init__(self):
        super().__init__()
        self.error, self.outputs = torchmetrics.MeanMetric(), []

    def training_step(self, ids):
        self.error.update(ids.sum())
        self.log("error", self.error, on_epoch=True, prog_bar=True)
        return super().training_step(ids)

    def validation_step(self, ids):
        self.outputs.append(ids)
        self.log("val", 1 / (1 + self.current_epoch))

    def on_validation_epoch_end(self):
        self.outputs.clear()


class Annealing(Plain):
    def __init__(self):
        super().__init__()
        self.heat = 1.0

    def on_train_batch_end(self, *_):
        self.heat *= 0.9


class Stopper(pl.Callback):
    def on_train_start(self, *_):
        self.waited = 0

    def on_validation_end(self, *_):
        self.waited += 2


class SavingStopper(Stopper):
    def state_dict(self):
        return {"waited": self.waited}

    def load_state_dict(self, state):
        self.waited = state["waited"]


class Shifting(pl.LightningDataModule):
    def __init__(self):
        super().__init__()
        self.dice = random.Random(0)

    def train_dataloader(self):
        return DataLoader(range(16), 4, collate_fn=lambda ids: torch.tensor(ids) + self.dice.randrange(3))

    def val_dataloader(self):
        return lightning_models.LOADER


def test_plain_lightning_gets_no_message(small, name, tmp_path, capsys):
    ready = [pl.callbacks.EarlyStopping("val"), pl.callbacks.LearningRateMonitor(), pl.callbacks.Timer()]
    ready += [pl.callbacks.ModelCheckpoint(monitor="val"), type("Bar", (pl.callbacks.TQDMProgressBar,), {})()]
    options = {"logger": pl.loggers.CSVLogger(tmp_path), "enable_progress_bar": True, "log_every_n_steps": 1}
    trainer = lightning_models.trainer_in(tmp_path, *ready, accumulate_grad_batches=2, **options)
    est.run_trainer(small, name, trainer, lightning_models.RULE, directory=tmp_path)
    trainer.fit(Plain(), DataLoader(range(20), 4, shuffle=True), lightning_models.LOADER)
    assert names_in(capsys.readouterr().err) == set()


@pytest.mark.parametrize("is_kept", [False, True])
def test_the_module_callbacks_and_data_of_lightning_are_covered(small, name, tmp_path, capsys, is_kept):
    module, data, stopper = Annealing(), Shifting(), Stopper()
    stopper.waited = 0
    trainer = lightning_models.trainer_in(tmp_path, stopper, SavingStopper(), num_sanity_val_steps=0)
    entries = [(module, "heat"), data.dice, (stopper, "waited")] * is_kept
    est.run_trainer(small, name, trainer, lightning_models.RULE, directory=tmp_path, keep=entries)
    trainer.fit(module, data)
    said = capsys.readouterr().err
    assert names_in(said) == (set() if is_kept else {"module.heat", "data.dice", "stopper.waited"})
    assert is_kept or ('keep=[(module, "heat"), data.dice]' in said and 'keep=[(stopper, "waited")]' in said)


class Reusing(transformers.Trainer):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self._calls = 0

    def _prepare_inputs(self, inputs):
        self._calls += 1
        return super()._prepare_inputs(inputs)


class Counting(transformers.TrainerCallback):
    def on_train_begin(self, *_, **__):
        self.epochs = 10

    def on_epoch_end(self, *_, **__):
        self.epochs += 1


def train(cluster, name, trainer, **options):
    est.run_trainer(cluster, name, trainer, RULE, directory=trainer.args.output_dir, **options)
    trainer.train()


def test_plain_transformers_gets_no_message(small, name, tmp_path, capsys):
    options = {"eval_strategy": "steps", "save_strategy": "steps", "eval_steps": 3, "save_steps": 3, "logging_steps": 2}
    options.update(load_best_model_at_end=True, gradient_accumulation_steps=3, disable_tqdm=False, max_steps=20)
    given = {"callbacks": [transformers.EarlyStoppingCallback(50)]}
    train(small, name, trainer_in(tmp_path, given=given, include_num_input_tokens_seen="all", **options))
    assert names_in(capsys.readouterr().err) == set()


@pytest.mark.parametrize("options", [{}, {"keep": ["_calls"], "harmless": ["<Counting>"]}])
def test_a_subclass_and_callbacks_of_transformers_are_covered(small, name, tmp_path, capsys, options):
    trainer = trainer_in(tmp_path, given={"callbacks": [Counting()]}, kind=Reusing, max_steps=20)
    train(small, name, trainer, **options)
    said = capsys.readouterr().err
    assert names_in(said) == (set() if options else {"trainer._calls", "<Counting>.epochs"})
    assert options or 'keep=[(trainer, "_calls")]' in said


def test_the_buffered_generations_of_grpo_are_named(small, name, tmp_path, capsys):
    trl = pytest.importorskip("trl")
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"w{at}": at for at in range(TOKENS)}, "w2"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="w0", eos_token="w1")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=TOKENS, **sizes))
    options = {"per_device_train_batch_size": 2, "num_generations": 2, "num_iterations": 2, "max_completion_length": 2}
    options.update(max_steps=6, use_cpu=True, bf16=False, report_to="none", save_strategy="no", disable_tqdm=True)
    prompts = datasets.Dataset.from_dict({"prompt": [f"w{at} w3" for at in range(4, 12)]})

    def reward(completions, **_):
        return [float(len(one)) for one in completions]

    arguments = trl.GRPOConfig(tmp_path, gradient_checkpointing=False, **options)
    trainer = trl.GRPOTrainer(model, reward, arguments, prompts, processing_class=tokenizer)
    train(small, name, trainer)
    said = capsys.readouterr().err
    print(said)
    assert {"trainer._step", "trainer._buffered_inputs"} <= names_in(said)
