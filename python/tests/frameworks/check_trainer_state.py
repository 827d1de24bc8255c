"""What `run_trainer` keeps beyond the trainer's own state, and how it recognizes other data."""

import collections
import random

import datasets
import lightning_models
import numpy as np
import pytest
import tokenizers
import torch
import transformers
from torch.utils.data import DataLoader, Subset
from transformers_scripts import RULE, TOKENS, Crash, Unsized, finish, samples, trainer_in

import evershard as es
import evershard.torch as est
from evershard._frameworks.transformers.state import TrainerState

pytestmark = pytest.mark.filterwarnings("error::evershard.EvershardWarning")


def assert_restarts_exactly(attempt, name, steps):
    for step in steps:
        with pytest.raises(MemoryError):
            attempt(name, step)
    torch.testing.assert_close(attempt(name, None), attempt(f"{name}-whole", None), rtol=0, atol=0)


class Mixing(transformers.Trainer):
    """Its loss depends on each kind of value that ``keep=`` takes."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.previous = None
        self.seen = {"train": collections.defaultdict(int)}
        self.noise = np.random.default_rng(1)
        self.average = torch.nn.BatchNorm1d(1)
        self.factors = [1.0]

    def compute_loss(self, model, inputs, **options):
        loss = super().compute_loss(model, inputs, **options)
        self.seen["train"][self.state.global_step] += 1
        self.average(torch.stack([loss, 2 * loss]).detach()[:, None])
        self.factors.append(self.factors[-1] * 0.9)
        weight = self.noise.random() + 1 / len(self.seen["train"]) + self.factors[-1] + self.warmth.value
        weight += float(self.average.running_mean) / 4 + (0 if self.previous is None else self.previous.item() / 4)
        self.previous = loss
        return loss * weight / 4


class Warmth(transformers.TrainerCallback):
    value = 0.0

    def on_step_end(self, *_, **__):
        self.value += 0.1


def mixing(directory, crash_at):
    warmth = Warmth()
    trainer = trainer_in(directory, given={"callbacks": [Crash(crash_at), warmth]}, kind=Mixing, max_steps=8)
    trainer.warmth = warmth
    return trainer, ["previous", "seen", "noise", "average", trainer.factors, (warmth, "value")]


@pytest.mark.parametrize("is_listed", [False, True])
def test_attributes_containers_generators_and_modules_are_kept(small, name, tmp_path, is_listed):
    def attempt(name, crash_at):
        trainer, entries = mixing(tmp_path, crash_at)
        return finish(small, name, trainer, keep=entries * is_listed, overlap=is_listed)

    assert_restarts_exactly(attempt, name, [2, 5, 7])


def test_a_restart_may_add_values_and_generators_in_any_order(small, name, tmp_path):
    def attempt(crash_at, *entries):
        trainer, _ = mixing(tmp_path, crash_at)
        trainer.other = random.Random(0)
        with pytest.raises(MemoryError):
            finish(small, name, trainer, keep=list(entries), harmless=["*"])
        return trainer

    attempt(2, "noise")
    trainer = attempt(4, "other", "seen", "noise")
    assert trainer.noise.random() == np.random.default_rng(1).random(5)[4]
    assert attempt(6, "seen").seen["train"] == {2: 1, 3: 1, 4: 1, 5: 1}


@pytest.mark.parametrize(
    ("entries", "error", "message"),
    [
        ("previous", TypeError, "takes a list"),
        ([3], TypeError, "cannot take this int"),
        ([("previous", "seen")], TypeError, "cannot take this tuple"),
        (["previuos"], AttributeError, "'previuos', which this Mixing lacks"),
        (["warmth"], TypeError, "cannot save 'warmth', a Warmth"),
    ],
)
def test_keep_refuses_what_it_cannot_keep_before_any_table_exists(small, name, tmp_path, entries, error, message):
    with pytest.raises(error, match=message):
        finish(small, name, mixing(tmp_path, None)[0], keep=entries)
    assert not [table for table in small.tables() if table.startswith(f"{name}.")]


def masking(**options):
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(at): at for at in range(TOKENS)}, "2"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", mask_token="1")
    return transformers.DataCollatorForLanguageModeling(tokenizer, mlm_probability=0.6, seed=3, **options)


class Dropping:
    def __init__(self):
        self.chance = np.random.default_rng(0)

    def __call__(self, features):
        batch = transformers.default_data_collator(features)
        return {**batch, "input_ids": batch["input_ids"] * torch.from_numpy(self.chance.random(6) > 0.3)}


@pytest.mark.parametrize("make", [masking, Dropping])
@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"eval_strategy": "steps", "eval_steps": 2},
        {"eval_strategy": "epoch", "eval_on_start": True, "gradient_accumulation_steps": 2},
        {"dataloader_num_workers": 1},
    ],
    ids=["plain", "evaluated", "accumulated", "workers"],
)
def test_a_collators_generator_continues(small, name, tmp_path, make, arguments):
    def build(crash_at):
        options = {"max_steps": 12, "optim": "sgd", "learning_rate": RULE.lr, **arguments}
        trainer = trainer_in(tmp_path, given={"callbacks": [Crash(crash_at)]}, **options)
        trainer.data_collator = make()
        return trainer

    def attempt(name, crash_at):
        return finish(small, name, build(crash_at))

    assert_restarts_exactly(attempt, name, [1, 3, 5, 6, 9])
    plain = build(None)
    plain.train()
    torch.testing.assert_close(attempt(name, None), plain.model.state_dict(), rtol=1e-4, atol=1e-5)


def test_a_collator_continues_from_a_state_without_its_generator(small, name, tmp_path, monkeypatch):
    """Release 0.8.0 wrote such states, which were exact in the first epoch."""

    def attempt(name, crash_at):
        trainer = trainer_in(tmp_path, given={"callbacks": [Crash(crash_at)]}, max_steps=8, optim="sgd")
        trainer.data_collator = masking()
        return finish(small, name, trainer)

    def older(state):
        return {key: one for key, one in current(state).items() if key not in ("kept", "sources", "pause", "step_size")}

    current = TrainerState.state_dict
    with monkeypatch.context() as patch, pytest.raises(MemoryError):
        patch.setattr(TrainerState, "state_dict", older)
        patch.setattr("evershard._frameworks.transformers.data.generators_of_collator", lambda *_: {})
        attempt(name, 2)
    assert_restarts_exactly(attempt, name, [4, 6])


@pytest.mark.parametrize(
    "arguments",
    [
        {"eval_strategy": "steps", "eval_steps": 2},
        {"dataloader_num_workers": 1},
        {"dataloader_num_workers": 1, "dataloader_persistent_workers": True},
    ],
    ids=["evaluated", "workers", "persistent"],
)
def test_a_seeded_collator_is_exact_with_seek(small, name, tmp_path, arguments):
    def attempt(name, crash_at):
        trainer = trainer_in(tmp_path, given={"callbacks": [Crash(crash_at)]}, max_steps=12, optim="sgd", **arguments)
        trainer.data_collator = masking()
        return finish(small, name, trainer, seek=True)

    assert_restarts_exactly(attempt, name, [1, 3, 5, 6, 9])


def test_a_collators_generator_that_cannot_be_kept_is_named(small, name, tmp_path, capsys):
    trainer = trainer_in(tmp_path, dataloader_num_workers=1, dataloader_persistent_workers=True)
    trainer.data_collator = masking()
    finish(small, name, trainer)
    assert "cannot keep the generator of its collator with dataloader_persistent_workers" in capsys.readouterr().err


class Columns(torch.utils.data.Dataset):
    """Reading it has an effect, and it names a directory that each job chooses."""

    def __init__(self, rows, folder):
        self.encodings = {key: [row[key].tolist() for row in rows] for key in rows[0]}
        self.paths = [f"{folder}/{at}.txt" for at in range(len(rows))]
        self.reads = 0

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, at):
        self.reads += 1
        return {key: torch.tensor(column[at]) for key, column in self.encodings.items()}


FOLDS = {
    "list": lambda ids, _: [samples(20)[at] for at in ids],
    "subset": lambda ids, _: Subset(samples(20), ids),
    "arrow": lambda ids, _: datasets.Dataset.from_list(samples(20)).select(ids).with_format("torch"),
    "class": lambda ids, folder: Columns([samples(20)[at] for at in ids], folder),
}


@pytest.mark.parametrize("fold", FOLDS.values(), ids=FOLDS)
def test_the_next_fold_under_one_name_is_refused_each_time(small, name, tmp_path, capsys, fold):
    def attempt(first, folder, **options):
        data = fold(list(range(first, first + 10)), folder)
        finish(small, name, trainer_in(tmp_path, data=data, max_steps=5), **options)

    attempt(0, "/job-1")
    attempt(0, "/job-2")
    assert "compare" not in capsys.readouterr().err
    for _ in range(2):
        with pytest.raises(es.InexactRestart, match=r"has other data.*checksum of the data"):
            attempt(10, "/job-1")
    attempt(10, "/job-1", stage="second")


def test_the_comparison_reads_no_sample(small, name, tmp_path):
    counts = []
    for is_run in (False, True):
        trainer = trainer_in(tmp_path, data=Columns(samples(10), "/data"), max_steps=5)
        finish(small, name, trainer) if is_run else trainer.train()
        counts.append(trainer.train_dataset.reads)
    assert counts[0] == counts[1]


def test_other_arguments_stop_unless_they_are_accepted(small, name, tmp_path, capsys):
    finish(small, name, trainer_in(tmp_path, max_steps=5))
    with pytest.raises(es.InexactRestart, match="seed was 42 and is now 7"):
        finish(small, name, trainer_in(tmp_path, max_steps=5, seed=7))
    with pytest.raises(es.InexactRestart, match="batch size times the accumulation was 2 and is now 4"):
        finish(small, name, trainer_in(tmp_path, max_steps=5, gradient_accumulation_steps=2))
    with pytest.raises(es.InexactRestart, match="seed was 42 and is now 7"):
        finish(small, name, trainer_in(tmp_path, max_steps=7, seed=7))
    for _ in range(2):
        finish(small, name, trainer_in(tmp_path, max_steps=7, seed=7), accept=["settings", "data", "ids"])
    assert capsys.readouterr().err.count("has other arguments than before") == 1


def test_a_stream_is_named_with_data(small, name, tmp_path, capsys):
    def attempt(name, **options):
        finish(small, name, trainer_in(tmp_path, data=Unsized(samples(10))), **options)
        return capsys.readouterr().err

    attempt(f"{name}-unnamed")
    assert "name the data with run_trainer(data=)" in attempt(f"{name}-unnamed")
    with pytest.raises(es.InexactRestart, match="checksum of batch 0"):
        finish(small, f"{name}-unnamed", trainer_in(tmp_path, data=Unsized(samples(10)[::-1])))
    attempt(name, data=[tmp_path / "a.txt"])
    assert "cannot compare its data" not in attempt(name, data=[tmp_path / "a.txt"])
    with pytest.raises(es.InexactRestart, match="checksum of data="):
        attempt(name, data=[tmp_path / "b.txt"])
    with pytest.raises(TypeError, match="data= cannot identify this object"):
        attempt(name, data=object())


class Annealed(lightning_models.Ranker):
    def setup(self, stage):
        self.temperature = 1.0
        self.noise = random.Random(0)

    def training_step(self, ids):
        loss = super().training_step(ids)
        self.temperature *= 0.9
        return loss * (self.temperature + self.noise.random())


def fit(cluster, name, directory, module, loader=lightning_models.LOADER, **options):
    trainer = lightning_models.trainer_in(directory, enable_checkpointing=False)
    est.run_trainer(cluster, name, trainer, lightning_models.RULE, directory=directory, **options)
    trainer.fit(module, loader)
    return lightning_models.outputs(module)


@pytest.mark.parametrize("is_listed", [False, True])
def test_lightning_keeps_the_attributes_of_its_module(small, name, tmp_path, is_listed):
    def attempt(name, crash_at=None):
        module = Annealed(crash_at)
        return fit(small, name, tmp_path, module, keep=[(module, "temperature", "noise")] * is_listed)

    for step in (3, 8):
        with pytest.raises(lightning_models.Crash):
            attempt(name, step)
    assert attempt(name) == attempt(f"{name}-whole")


def test_lightning_refuses_the_next_fold(small, name, tmp_path):
    for _ in range(2):
        fit(small, name, tmp_path, lightning_models.Ranker())
    with pytest.raises(es.InexactRestart, match="has other data"):
        fit(small, name, tmp_path, lightning_models.Ranker(), DataLoader(range(4, 20), 4))
