"""Variations of fine-tuning with transformers: partial optimizers, later trainers, ties, saved files and TRL."""

import subprocess
import sys

import datasets
import peft
import pytest
import safetensors.torch
import tokenizers
import torch
import transformers
import trl
from torch import nn
from transformers_scripts import QUIET, RATE, RULE, TOKENS, Crash, finish, llama, samples, trainer_in, weights_in

import evershard as es
import evershard.torch as est

pytestmark = pytest.mark.filterwarnings("error::evershard.EvershardWarning")
SGD = {"optim": "sgd", "learning_rate": RATE}
EMBEDDING = "model.embed_tokens.weight"


def with_optimizer(directory, model, parameters):
    return trainer_in(directory, model, given={"optimizers": (torch.optim.SGD(parameters, lr=RATE), None)})


def test_an_optimizer_of_the_head_is_refused_until_the_embedding_is_frozen(small, name, tmp_path):
    model = llama()
    with pytest.raises(ValueError, match=r"only a part of the model.*embed_tokens.*requires_grad_\(False\)"):
        finish(small, name, with_optimizer(tmp_path, model, model.lm_head.parameters()))
    model = llama()
    model.model.embed_tokens.requires_grad_(False)
    weights = finish(small, f"{name}-frozen", with_optimizer(tmp_path, model, model.lm_head.parameters()))
    assert torch.equal(weights[EMBEDDING], llama().state_dict()[EMBEDDING])


def test_an_optimizer_of_all_layers_is_refused_until_it_has_the_tables(small, name, tmp_path):
    model = llama()
    layers = [one for key, one in model.named_parameters() if key != EMBEDDING]
    with pytest.raises(ValueError, match="give their weights to the optimizer"):
        finish(small, name, with_optimizer(tmp_path, model, layers))
    model = llama()
    weights = finish(small, name, with_optimizer(tmp_path, model, model.parameters()))
    assert not torch.equal(weights[EMBEDDING], llama().state_dict()[EMBEDDING])


def test_a_later_trainer_raises_and_both_remedies_train_the_tables(small, name, tmp_path):
    model = llama()
    first = finish(small, name, trainer_in(tmp_path, model, **SGD))
    plain = est.materialize(model)
    trainer_in(tmp_path, plain, samples(12), **SGD).train()
    second = finish(small, name, trainer_in(tmp_path, model, samples(12), **SGD), stage="second")
    assert not torch.equal(first[EMBEDDING], second[EMBEDDING])
    torch.testing.assert_close(second, plain.state_dict(), rtol=1e-4, atol=1e-5)
    with pytest.raises(RuntimeError, match=r"embed_tokens'].*their run has ended"):
        trainer_in(tmp_path, model, **SGD).train()
    model.model.embed_tokens.requires_grad_(False)
    trainer_in(tmp_path, model, **SGD).train()


def tied_llama():
    config = llama().config
    config.tie_word_embeddings = True
    return transformers.LlamaForCausalLM(config)


def tied_m2m100():
    kinds = ("layers", "attention_heads", "ffn_dim")
    sizes = {f"{side}_{size}": 2 for side in ("encoder", "decoder") for size in kinds}
    return transformers.M2M100ForConditionalGeneration(transformers.M2M100Config(vocab_size=TOKENS, d_model=8, **sizes))


@pytest.mark.parametrize("make", [tied_llama, tied_m2m100])
def test_a_model_with_only_a_tied_embedding_is_refused_by_name(small, name, tmp_path, make):
    with (
        pytest.warns(es.ModelWarning, match=r"It is tied to 'lm_head.weight'.*No other embedding moves"),
        pytest.raises(ValueError, match=r"is tied to 'lm_head.weight'.*tie_word_embeddings = False"),
    ):
        finish(small, name, trainer_in(tmp_path, make()))
    assert name not in [job["name"] for job in small.jobs()]


def test_a_model_that_is_untied_as_advised_trains_and_loads(small, name, tmp_path):
    model = tied_llama()
    model.lm_head.weight = nn.Parameter(model.lm_head.weight.detach().clone())
    model.config.tie_word_embeddings = False
    weights = finish(small, name, trainer := trainer_in(tmp_path, model, **SGD))
    trainer.save_model(tmp_path / "saved")
    assert not torch.equal(weights[EMBEDDING], weights["lm_head.weight"])
    loaded = transformers.LlamaForCausalLM.from_pretrained(tmp_path / "saved")
    torch.testing.assert_close(loaded.state_dict(), weights, rtol=0, atol=0)


def test_the_warning_of_a_tie_says_what_moves(small, name, tmp_path):
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=TOKENS, n_positions=6, n_embd=8, n_head=2))
    expected = rf"Only \['transformer.wpe'\] move to the cluster, with 48 of {model.num_parameters():,} parameters"
    with pytest.warns(es.ModelWarning, match=f"'transformer.wte' stays local.*tied to 'lm_head.weight'.*{expected}"):
        finish(small, name, trainer_in(tmp_path, model))


def t5():
    """Like flan-t5, it shares one embedding, which is not tied to the output."""
    torch.manual_seed(0)
    sizes = {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
    model = transformers.T5ForConditionalGeneration(
        transformers.T5Config(vocab_size=TOKENS, decoder_start_token_id=0, **sizes)
    )
    model.lm_head.weight = nn.Parameter(torch.randn(TOKENS, 8))
    return model


def adapted():
    return peft.get_peft_model(llama(), peft.LoraConfig(target_modules=["v_proj"], modules_to_save=["embed_tokens"]))


@pytest.mark.parametrize("make", [llama, t5, adapted])
@pytest.mark.parametrize("max_pull_bytes", [0, 1 << 20])
def test_files_have_the_keys_and_values_of_the_plain_trainers(small, name, tmp_path, make, max_pull_bytes):
    options = {**SGD, "max_steps": 4, "save_strategy": "steps", "save_steps": 2, "eval_strategy": "steps"}
    options.update(eval_steps=2, load_best_model_at_end=True, metric_for_best_model="age", greater_is_better=False)
    trainers = [trainer_in(tmp_path / side, make(), **options) for side in ("plain", "run")]
    convert = {"max_pull_bytes": max_pull_bytes}
    est.run_trainer(small, name, trainers[1], RULE, directory=tmp_path, convert=convert, plain_files=True)
    for trainer in trainers:
        transformers.set_seed(0)
        trainer.preprocess_logits_for_metrics = lambda _, labels: labels
        trainer.compute_metrics = lambda _, trainer=trainer: {"age": trainer.state.global_step}
        trainer.train()
        trainer.save_model(f"{trainer.args.output_dir}/final")
    for folder in ("checkpoint-2", "checkpoint-4", "final"):
        plain, ours = (weights_in(tmp_path / side / "output" / folder) for side in ("plain", "run"))
        torch.testing.assert_close(ours, plain, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("rule", [None, RULE], ids=["reader", "writer"])
def test_a_file_with_records_does_not_roll_back_the_table_of_its_run(small, name, tmp_path, rule):
    trainer = trainer_in(tmp_path, **SGD, save_strategy="steps", save_steps=1)
    last = finish(small, name, trainer)[EMBEDDING]
    older = weights_in(tmp_path / "output" / "checkpoint-1")
    other = est.convert(llama(), small, rule, name=name, if_exists="resume")
    with pytest.raises(RuntimeError, match="restored no rows, because the tables may have other users"):
        other.load_state_dict(older)
    assert other.load_state_dict(older, strict=False).missing_keys == [EMBEDDING]
    assert torch.equal(est.materialize(other).state_dict()[EMBEDDING], last)
    plain = llama()
    plain.load_state_dict(older)
    if rule is None:
        with pytest.raises(RuntimeError, match="only for reading"):
            other.load_state_dict(plain.state_dict())
        return
    other.load_state_dict(plain.state_dict())
    assert torch.equal(est.materialize(other).state_dict()[EMBEDDING], older[EMBEDDING])


@pytest.mark.parametrize("make", [t5, adapted])
def test_a_saved_model_is_plain_and_a_checkpoint_loads_with_plain_files(small, name, tmp_path, make):
    expected = finish(small, name, trainer := trainer_in(tmp_path, make(), **SGD, save_strategy="epoch"))
    trainer.save_model(tmp_path / "final")
    (tmp_path / "output" / f"checkpoint-{trainer.state.global_step}").rename(tmp_path / "old")
    for folder in ("final", "old"):
        assert any(key.endswith("_extra_state") for key in weights_in(tmp_path / folder)) == (folder == "old")
    finish(small, name, later := trainer_in(tmp_path, trainer.model, **SGD), stage="later", plain_files=True)
    later.state.best_model_checkpoint = str(tmp_path / "old")
    later._load_best_model()
    torch.testing.assert_close(est.materialize(later.model).state_dict(), expected, rtol=0, atol=0)


def test_a_plain_trainer_resumes_from_a_checkpoint_without_the_optimizer(small, name, tmp_path):
    options = {**SGD, "max_steps": 4, "save_strategy": "steps", "save_steps": 2, "lr_scheduler_type": "constant"}
    expected = finish(small, name, trainer_in(tmp_path, **options))
    (tmp_path / "output" / "checkpoint-2" / "optimizer.pt").unlink()
    plain = trainer_in(tmp_path, **options)
    plain.data_collator = transformers.default_data_collator
    plain.train(str(tmp_path / "output" / "checkpoint-2"))
    assert plain.state.global_step == 4
    assert plain.model.state_dict().keys() == expected.keys()


class Adversarial(transformers.Trainer):
    def training_step(self, model, *args):
        embedding = model.get_input_embeddings()
        if self.writes:
            super().training_step(model, *args)
            embedding.weight.data.add_(0.01 * embedding.weight.grad.sign())
            return super().training_step(model, *args)
        with embedding.register_forward_hook(lambda _, __, output: output + 0.01):
            return super().training_step(model, *args)


def test_a_write_in_a_step_names_a_remedy_that_works(small, name, tmp_path):
    trainers = [trainer_in(tmp_path, kind=Adversarial, **SGD) for _ in range(3)]
    for trainer in trainers:
        trainer.writes = trainer is trainers[0]
    with pytest.raises(RuntimeError, match="adversarial training, change its output with a forward hook"):
        finish(small, name, trainers[0])
    transformers.set_seed(0)
    weights = finish(small, f"{name}-hook", trainers[1])
    transformers.set_seed(0)
    trainers[2].train()
    torch.testing.assert_close(weights, trainers[2].model.state_dict(), rtol=1e-4, atol=1e-5)


def number_tokenizer():
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(at): at for at in range(TOKENS)}, "2"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1")


def texts(column):
    return datasets.Dataset.from_dict({column: [" ".join(map(str, one["labels"].tolist())) for one in samples(16)]})


def sft(directory, crash_at, **more):
    arguments = trl.SFTConfig(directory, max_steps=6, logging_steps=2, **{**QUIET, **SGD, "bf16": False, **more})
    given = {"train_dataset": texts("text"), "processing_class": number_tokenizer(), "callbacks": [Crash(crash_at)]}
    return trl.SFTTrainer(llama(), arguments, **given), ["_total_train_tokens", "_metrics"]


def grpo(directory, crash_at):
    options = {"num_iterations": 2, "num_generations": 2, "max_completion_length": 4, "bf16": False}
    arguments = trl.GRPOConfig(directory, max_steps=6, logging_steps=2, **QUIET, **SGD, **options)
    given = {"train_dataset": texts("prompt"), "processing_class": number_tokenizer(), "callbacks": [Crash(crash_at)]}
    trainer = trl.GRPOTrainer(llama(), lambda completion_ids, **_: list(map(sum, completion_ids)), arguments, **given)
    return trainer, ["_step", "_buffered_inputs", "_metrics"]


@pytest.mark.parametrize("build", [sft, grpo])
def test_a_trainer_of_trl_restarts_exactly_with_keep(small, name, tmp_path, build):
    def attempt(name, crash_at=None):
        trainer, entries = build(tmp_path, crash_at)
        weights = finish(small, name, trainer, keep=entries)
        return weights, [line["num_tokens"] for line in trainer.state.log_history if "loss" in line]

    with pytest.raises(MemoryError):
        attempt(name, crash_at=3)
    torch.testing.assert_close(attempt(name), attempt(f"{name}-whole"), rtol=0, atol=0)


@pytest.mark.parametrize("bf16", [False, True])
def test_the_copy_of_a_model_of_trl_is_independent(small, name, tmp_path, bf16):
    trainer, _ = sft(tmp_path, None, bf16=bf16)
    weights = finish(small, name, trainer)
    copied = est.materialize(trainer.model).eval()
    trainer.model.lm_head.weight.data.zero_()
    plain = llama().eval()
    plain.load_state_dict(weights)
    ids = samples(1)[0]["input_ids"][None]
    assert torch.equal(copied(ids).logits, plain(ids).logits)


REAL_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
DOWNLOAD = """import sys, huggingface_hub
files = ["config.json", "model.safetensors", "tokenizer*.json"]
print(huggingface_hub.snapshot_download(sys.argv[1], allow_patterns=files))"""
STRICT_READER = """import sys, safetensors.torch, transformers
config = transformers.AutoConfig.from_pretrained(sys.argv[1])
model = transformers.AutoModelForSequenceClassification.from_config(config)
model.load_state_dict(safetensors.torch.load_file(sys.argv[1] + "/model.safetensors"))
assert "evershard" not in sys.modules"""


@pytest.fixture
def real_model(monkeypatch):
    """The other tests run offline, which the hub's client reads when it is imported."""
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
    command = [sys.executable, "-c", DOWNLOAD, REAL_MODEL]
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=180)
    except subprocess.TimeoutExpired:
        pytest.skip(f"cannot download {REAL_MODEL} within three minutes")
    if result.returncode:
        pytest.skip(f"cannot download {REAL_MODEL}: {result.stderr.strip().splitlines()[-1]}")
    return result.stdout.splitlines()[-1]


def test_a_real_model_trains_like_the_plain_one_restarts_exactly_and_saves_plainly(small, name, tmp_path, real_model):
    def build(crash_at=None):
        torch.manual_seed(0)
        model = transformers.AutoModelForSequenceClassification.from_pretrained(real_model, num_hidden_layers=1)
        options = {**QUIET, "optim": "sgd", "learning_rate": 0.05, "per_device_train_batch_size": 4}
        arguments = transformers.TrainingArguments(tmp_path, num_train_epochs=2, **options)
        given = {"train_dataset": data, "processing_class": tokenizer, "callbacks": [Crash(crash_at)]}
        return transformers.Trainer(model, arguments, **given)

    def attempt(name, crash_at=None):
        trainer = build(crash_at)
        est.run_trainer(small, name, trainer, es.SGD(lr=0.05), directory=tmp_path, overlap=True, plain_files=True)
        trainer.train()
        trainer.save_model(tmp_path / name)
        return safetensors.torch.load_file(tmp_path / name / "model.safetensors")

    tokenizer = transformers.AutoTokenizer.from_pretrained(real_model)
    verdicts = {"excellent": 1, "awful": 0, "a delight": 1, "a waste of time": 0}
    things = ("film", "meal", "hotel room")
    data = [{**tokenizer(f"The {thing} was {word}."), "label": verdicts[word]} for thing in things for word in verdicts]
    with pytest.raises(MemoryError):
        attempt(name, crash_at=4)
    weights = attempt(name)
    torch.testing.assert_close(weights, attempt(f"{name}-whole"), rtol=0, atol=0)
    plain = build()
    words = plain.model.get_input_embeddings().weight.detach().clone()
    plain.train()
    torch.testing.assert_close(weights, dict(plain.model.state_dict()), rtol=0, atol=1e-6)
    assert (weights["bert.embeddings.word_embeddings.weight"] - words).abs().max() > 1e-5
    subprocess.run([sys.executable, "-c", STRICT_READER, tmp_path / name], check=True, timeout=180)
