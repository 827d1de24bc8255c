"""Under `run_trainer`, transformers ends with the same bits however often it is killed, and matches its plain self."""

import gc
import random
import shutil
import signal

import datasets
import peft
import pytest
import sentence_transformers as st
import tokenizers
import torch
import transformers
from sentence_transformers.sentence_transformer import losses, modules
from test_guides import GUIDES, blocks
from transformers_scripts import (
    HOOKS,
    QUIET,
    RATE,
    RULE,
    TOKENS,
    Crash,
    Unsized,
    assert_equal,
    language_model,
    llama,
    mask,
    samples,
    start,
    train,
    trained_steps,
    trainer_in,
    weights_in,
)

import evershard as es
import evershard.torch as est
from evershard._frameworks.transformers import tested_code as transformers_code

BEST = {"load_best_model_at_end": True, "metric_for_best_model": "distance", "greater_is_better": False}
EACH_EPOCH = {"eval_strategy": "epoch", "save_strategy": "epoch"}
EVERY_TWO = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2}
ACCUMULATING = {"gradient_accumulation_steps": 2, "warmup_steps": 2, "max_grad_norm": 0.5}
OVERLAP = {"overlap": True}


def lora(**options):
    config = peft.LoraConfig(r=2, target_modules=["v_proj"], lora_dropout=0.1, task_type="CAUSAL_LM", **options)
    return lambda model: peft.get_peft_model(model, config)


def own_optimizer(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    return {"optimizers": (optimizer, transformers.get_cosine_schedule_with_warmup(optimizer, 2, 8))}


def with_scaler(case, directory):
    """The CPU has no fp16 in accelerate. This scale overflows in the first steps, and again after it has grown."""
    trainer = language_model(case, directory)
    trainer.accelerator.scaler = torch.amp.GradScaler("cpu", 2.0**127, 2.0**20, 2.0**-20, growth_interval=2)
    return trainer


class Regression(torch.nn.Module):
    """Has no ``save_pretrained()``."""

    _keys_to_ignore_on_save = None

    def __init__(self):
        super().__init__()
        self.table = torch.nn.Embedding(TOKENS, 4)
        self.head = torch.nn.Linear(4, 1)

    def forward(self, input_ids, labels):
        logits = self.head(self.table(input_ids)).squeeze(2)
        return {"loss": (logits - labels / TOKENS).square().mean(), "logits": logits}


def sentences(case, directory):
    """The loss has parameters of its own."""
    torch.manual_seed(0)
    words = {f"w{at}": at for at in range(TOKENS)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "w0"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    layers = [modules.StaticEmbedding(tokenizer, embedding_dim=4), modules.Dense(4, 4)]
    model = st.SentenceTransformer(modules=layers, device="cpu")
    model.model_card_data.local_files_only = True
    texts = [" ".join(f"w{at}" for at in one["input_ids"]) for one in samples(20)]
    data = datasets.Dataset.from_dict({"left": texts[:10], "right": texts[10:], "label": [0, 1] * 5})
    options = {"per_device_train_batch_size": 2, "optim": "sgd", "learning_rate": RATE, "logging_steps": 2}
    options = {**QUIET, **options, **case["arguments"]}
    arguments = st.SentenceTransformerTrainingArguments(str(directory / "output"), **options)
    return st.SentenceTransformerTrainer(model, arguments, data, data, losses.SoftmaxLoss(model, 4, 2))


# An epoch has five batches.
CASES = {
    "early stopping": {
        "arguments": {"num_train_epochs": 9, **ACCUMULATING, **EACH_EPOCH, **BEST, "logging_strategy": "epoch"},
        "patience": 2,
        "options": OVERLAP,
    },
    "early stopping inside an epoch": {
        "arguments": {"num_train_epochs": 9, **EVERY_TWO, **BEST, "save_total_limit": 1, "eval_on_start": True},
        "patience": 2,
    },
    "max_steps inside an epoch": {
        "arguments": {"max_steps": 7, **ACCUMULATING, **EVERY_TWO, **BEST, "include_num_input_tokens_seen": "all"},
        "options": OVERLAP,
    },
    "no length": {
        "arguments": {"max_steps": 7, **ACCUMULATING, **EACH_EPOCH},
        "data": Unsized,
        "options": {**OVERLAP, "data": "unsized"},
    },
    "workers and a plateau": {
        "arguments": {
            "max_steps": 12,
            **EVERY_TWO,
            **BEST,
            "lr_scheduler_type": "reduce_lr_on_plateau",
            "lr_scheduler_kwargs": {"patience": 0},
            "dataloader_num_workers": 1,
        },
    },
    "seek": {
        "arguments": {"max_steps": 7, **ACCUMULATING},
        "collate": None,
        "options": {"seek": True, **OVERLAP},
    },
    "bf16 and the script's scheduler": {"arguments": {"max_steps": 7, "bf16": True}, "given": own_optimizer},
    "a scaler": {"arguments": {"max_steps": 8, "max_grad_norm": 0, "logging_strategy": "no"}, "build": with_scaler},
    "LoRA": {"arguments": {"max_steps": 7, **EVERY_TWO, **BEST}, "wrap": lora(), "options": OVERLAP},
    "LoRA and a trained embedding": {
        "arguments": {"max_steps": 7, **EVERY_TWO, **BEST},
        "wrap": lora(modules_to_save=["embed_tokens"]),
    },
    "a plain module with a large table": {
        "arguments": {"max_steps": 7, **EVERY_TWO, **BEST},
        "wrap": lambda _: Regression(),
        "options": {"convert": {"max_pull_bytes": 0}},
    },
    "sentence-transformers": {
        "arguments": {"num_train_epochs": 2, **ACCUMULATING, **EACH_EPOCH, "load_best_model_at_end": True},
        "build": sentences,
        "options": OVERLAP,
    },
    "two ranks": {
        "arguments": {"num_train_epochs": 9, **ACCUMULATING, **EACH_EPOCH, **BEST},
        "patience": 2,
        "ranks": 2,
        "options": OVERLAP,
    },
    "two ranks on resident rows": {
        "arguments": {"num_train_epochs": 9, **ACCUMULATING, **EACH_EPOCH, **BEST},
        "patience": 2,
        "ranks": 2,
        "options": {"resident": True},
    },
    "two ranks and no length": {
        "arguments": {"max_steps": 7, **ACCUMULATING},
        "data": Unsized,
        "ranks": 2,
        "options": {"data": "unsized"},
    },
    "two ranks that seek": {"arguments": {"max_steps": 7}, "collate": None, "ranks": 2, "options": {"seek": True}},
}


@pytest.fixture(scope="module", autouse=True)
def late_imports(small, tmp_path_factory):
    """Training imports more modules, which each forked start would otherwise load again."""
    train({"arguments": {"max_steps": 2, **EVERY_TWO, **BEST}}, tmp_path_factory.mktemp("warm"), small.endpoints)
    gc.freeze()


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_training_that_is_killed_at_every_kind_of_point_ends_as_an_undisturbed_one(small, name, tmp_path, case):
    expected = start(case, tmp_path / f"{name}-whole", small.endpoints)
    assert_equal(expected, start(case, tmp_path / "plain"), 1e-2 if "bf16" in case["arguments"] else 1e-4)
    points = list(dict.fromkeys(expected["points"]))
    chosen = set()
    for hook in HOOKS.split():
        of_hook = [point for point in points if point[0] == hook]
        chosen.update(random.Random(hook).sample(of_hook, min(len(of_hook), 1)))
        chosen.update(of_hook[-1:] if hook in ("on_step_end", "inside_save", "on_epoch_end") else ())
    for point in sorted(chosen, key=points.index):
        assert start(case, tmp_path / name, small.endpoints, point) is None, point
    # The second start finds a finished run.
    for _ in range(2):
        ours = start(case, tmp_path / name, small.endpoints)
        assert_equal(ours, expected)
        assert trained_steps(ours) == []


def test_adamw_continues_at_its_step_on_new_hosts_and_ignores_the_trainers_checkpoint(small, name, tmp_path):
    def on_host(host, *point, **more):
        moved = {**case, **more, "options": {"directory": tmp_path / host, "mirror": True}}
        return start(moved, tmp_path / name, small.endpoints, *point)

    case = {"arguments": {"max_steps": 9, "optim": "adamw_torch", **EVERY_TWO}, "rule": es.Adagrad(lr=0.1)}
    assert on_host("lost", ("on_pre_optimizer_step", 7)) is None
    ours = on_host("new", resume=True)
    # The step before the kill may not have been durable yet.
    assert trained_steps(ours) in ([7, 8], [6, 7, 8])
    assert_equal(ours, start(case, tmp_path / f"{name}-whole", small.endpoints))


def test_ranks_restart_by_themselves_after_restart_here(small, name, tmp_path):
    def script(case, directory, endpoints):
        est.restart_here(es.connect(endpoints), directory.name)
        est.init_process_group("gloo")
        return train(case, directory, endpoints, kills[est.from_environment().restart_count])

    case = CASES["two ranks"]
    kills = [("on_substep_end", 1), ("inside_save", 6), None]
    ours = start(case, tmp_path / name, small.endpoints, script=script)
    assert trained_steps(ours)[0] == 6
    assert_equal(ours, start(case, tmp_path / f"{name}-whole", small.endpoints))


@pytest.mark.parametrize("first", [3, 5])
def test_sigterm_and_a_higher_limit_continue_the_run(small, name, tmp_path, first):
    def limited(steps):
        return {"arguments": {"max_steps": steps, "lr_scheduler_type": "constant"}, "options": OVERLAP}

    assert start(limited(first), tmp_path / name, small.endpoints, ("on_step_begin", 1), signal.SIGTERM) is None
    assert start(limited(first), tmp_path / name, small.endpoints)["counts"][0] == first
    ours = start(limited(7), tmp_path / name, small.endpoints)
    assert trained_steps(ours) == list(range(first, 7))
    assert_equal(ours, start(limited(7), tmp_path / f"{name}-whole", small.endpoints))
    assert_equal(start(limited(2), tmp_path / name, small.endpoints), ours)


def test_a_rule_that_counts_commits_does_not_evaluate_the_best_weights_as_the_last(small, name, tmp_path):
    case = {"arguments": {"max_steps": 7, **EVERY_TWO, **BEST}, "rule": es.SparseAdam(lr=0.1)}
    expected = start(case, tmp_path / name, small.endpoints)
    assert expected["best"] == 4
    assert_equal(start(case, tmp_path / name, small.endpoints), expected)


def test_a_rewind_repeats_the_steps_since_its_checkpoint(small, name, tmp_path):
    class Saver(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            if state.global_step == 3 and not (tmp_path / "checkpoints").exists():
                model.get_input_embeddings().table.cluster.checkpoint(url, "third")

    url = (tmp_path / "checkpoints").as_uri()
    case = {"arguments": {"max_steps": 8, **EVERY_TWO, **BEST}, "given": lambda _: {"callbacks": [Saver()]}}
    expected = start({**case, "options": OVERLAP}, tmp_path / name, small.endpoints)
    small.rewind(name, before_step=5, url=url)
    ours = start({**case, "options": OVERLAP}, tmp_path / name, small.endpoints)
    assert trained_steps(ours) == [3, 4, 5, 6, 7]
    assert_equal(ours, expected)


@pytest.mark.filterwarnings("error::evershard.EvershardWarning")
def test_a_restart_that_seeks_is_exact_and_skips_the_trained_batches(small, name, tmp_path):
    def attempt(name, crash_at=None):
        loaded = []
        trainer = trainer_in(tmp_path, data=samples(40), given={"callbacks": [Crash(crash_at)]}, max_steps=20)
        trainer.data_collator = lambda features: loaded.append(features) or mask(features)
        est.run_trainer(small, name, trainer, RULE, seek=True, directory=tmp_path, harmless=["loaded"])
        trainer.train()
        return est.materialize(trainer.model).state_dict(), len(loaded)

    with pytest.raises(MemoryError):
        attempt(name, crash_at=17)
    weights, loaded = attempt(name)
    torch.testing.assert_close(weights, attempt(f"{name}-whole")[0], rtol=0, atol=0)
    # Three batches are left, and two trained ones are loaded for their checksums.
    assert loaded == 5


@pytest.mark.parametrize("seek", [False, True])
@pytest.mark.parametrize("accumulation", [1, 3])
def test_rows_are_pulled_a_batch_early(small, name, tmp_path, monkeypatch, seek, accumulation):
    def note(cluster, *args, **kwargs):
        late.extend(in_forward)
        return pull(cluster, *args, **kwargs)

    late = []
    in_forward = []
    pull = es.Cluster.pull_many
    trainer = trainer_in(tmp_path, data=samples(60), max_steps=10, gradient_accumulation_steps=accumulation)
    est.run_trainer(small, name, trainer, RULE, overlap=True, seek=seek, directory=tmp_path)
    trainer.model.register_forward_pre_hook(lambda *_: in_forward.append(trainer.state.global_step))
    trainer.model.register_forward_hook(lambda *_: in_forward.clear())
    monkeypatch.setattr(es.Cluster, "pull_many", note)
    trainer.train()
    assert late and max(late) < 3


def test_a_table_on_the_meta_device_is_converted_before_the_trainer_is_built(small, name, tmp_path):
    def attempt(name, crash_at=None):
        model = llama()
        model.set_input_embeddings(torch.nn.Embedding(TOKENS, 8, device="meta"))
        est.convert(model, small, RULE, name=name, if_exists="resume", initializer=es.Constant(0.1))
        trainer = trainer_in(tmp_path, model, given={"callbacks": [Crash(crash_at)]})
        est.run_trainer(small, name, trainer, directory=tmp_path)
        trainer.train()
        return est.materialize(model).state_dict()

    with pytest.raises(MemoryError):
        attempt(name, crash_at=2)
    torch.testing.assert_close(attempt(name), attempt(f"{name}-whole"), rtol=0, atol=0)


def test_a_new_stage_has_its_own_steps_and_log(small, name, tmp_path):
    losses = []
    for stage in ("first", "second"):
        trainer = trainer_in(tmp_path, optim="sgd", learning_rate=RATE, logging_steps=1)
        est.run_trainer(small, name, trainer, RULE, stage=stage, directory=tmp_path)
        losses.append(trainer.train().training_loss)
        assert [line["step"] for line in trainer.state.log_history] == [1, 2, 3, 3]
    assert losses[1] < losses[0]


def test_the_log_has_the_trainers_rate_and_the_time_of_all_starts(small, name, tmp_path, monkeypatch):
    def attempt(crash_at):
        trainer = trainer_in(tmp_path, given={"callbacks": [Crash(crash_at)]}, learning_rate=0.03, logging_steps=1)
        est.run_trainer(small, name, trainer, RULE, directory=tmp_path)
        trainer.train()
        return trainer.state.log_history

    with monkeypatch.context() as patch, pytest.raises(MemoryError):
        clock = iter(range(0, 10**9, 1000))
        patch.setattr("evershard._frameworks.transformers.state.monotonic", lambda: next(clock))
        attempt(2)
    *steps, summary = attempt(None)
    assert [line["learning_rate"] for line in steps] == pytest.approx([0.03, 0.02, 0.01])
    assert summary["train_runtime"] >= 2000


def test_a_best_checkpoint_that_is_gone_is_reported(small, name, tmp_path):
    def attempt(crash_at):
        options = {**EVERY_TWO, "load_best_model_at_end": True, "greater_is_better": True, "save_total_limit": 1}
        trainer = trainer_in(tmp_path, given={"callbacks": [Crash(crash_at)]}, max_steps=4, **options)
        trainer.args.metric_for_best_model = "age"
        trainer.compute_metrics = lambda _: {"age": -trainer.state.global_step}
        est.run_trainer(small, name, trainer, RULE, directory=tmp_path)
        trainer.train()

    with pytest.raises(MemoryError):
        attempt(3)
    shutil.rmtree(tmp_path / "output")
    with pytest.raises(RuntimeError, match="checkpoint-2, no longer exists"):
        attempt(None)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"deepspeed": "config.json"}, "DeepSpeed: remove deepspeed="),
        ({"fsdp": True}, "FSDP"),
        ({"parallelism_config": object()}, "tensor, context or sequence"),
        ({"_n_gpu": 2}, "DataParallel.*torchrun"),
        ({"auto_find_batch_size": True}, "auto_find_batch_size"),
        ({"enable_jit_checkpoint": True}, "enable_jit_checkpoint"),
        ({"ignore_data_skip": True}, "ignore_data_skip.*seek=True"),
        ({"optim": transformers.training_args.OptimizerNames.LOMO}, "optim='lomo'"),
    ],
)
def test_a_setting_that_cannot_work_is_refused_at_once(tmp_path, changes, message):
    trainer = trainer_in(tmp_path)
    vars(trainer.args).update(changes)
    with pytest.raises(ValueError, match=message):
        est.run_trainer(None, "refused", trainer, RULE)


def test_the_tested_version_has_the_recorded_code():
    changed = transformers_code.changed_methods()
    assert {name: transformers_code.digest_of(transformers_code.method_named(name)) for name in changed} == {}


@pytest.mark.parametrize("number", ["5.26.3", "5.28.0.dev0"])
def test_another_version_is_tried_only_if_its_loop_is_the_same(small, name, tmp_path, monkeypatch, capsys, number):
    def run_epoch(self, **arguments):
        return original(self, **arguments)

    trainer = trainer_in(tmp_path)
    monkeypatch.setattr("transformers.__version__", number)
    est.run_trainer(small, name, trainer, RULE, directory=tmp_path)
    assert f"is tested with transformers 5.27, not {number}" in capsys.readouterr().err
    assert trainer.train().global_step == 3
    original = transformers.Trainer._run_epoch
    monkeypatch.setattr(transformers.Trainer, "_run_epoch", run_epoch)
    monkeypatch.delattr(transformers.Trainer, "get_resumed_dataloader")
    message = f"not {number}: run `pip install 'transformers==.*Trainer._run_epoch, Trainer.get_resumed_dataloader$"
    with pytest.raises(RuntimeError, match=message):
        est.run_trainer(None, "refused", trainer_in(tmp_path), RULE)


def test_another_version_of_accelerate_is_refused(tmp_path, monkeypatch):
    trainer = trainer_in(tmp_path)
    monkeypatch.setattr("accelerate.__version__", "1.160.0")
    with pytest.raises(RuntimeError, match=r"not 1\.160\.0: run `pip install 'accelerate=="):
        est.run_trainer(None, "refused", trainer, RULE)


def test_what_cannot_continue_exactly_is_refused_and_leaves_nothing(small, name, tmp_path):
    def attempt(trainer, resume=None, **options):
        est.run_trainer(small, name, trainer, RULE, directory=tmp_path, **options)
        trainer.train(resume)
        return trainer

    model = llama()
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    given = {"optimizers": (optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 1))}
    with pytest.raises(ValueError, match="cannot extend this StepLR"):
        attempt(trainer_in(tmp_path, model, given=given))
    with pytest.raises(ValueError, match=r"is new.*remove resume_from_checkpoint="):
        attempt(trainer_in(tmp_path), resume=str(tmp_path))
    with pytest.raises(es.InvalidArgument, match="IterableDataset"):
        attempt(trainer_in(tmp_path, data=Unsized(samples(4))), seek=True)
    with pytest.raises(es.InvalidArgument, match="remove dispatch_batches=True"):
        attempt(trainer_in(tmp_path, accelerator_config={"dispatch_batches": True}), seek=True)
    dynamic = {"admission": es.Admission(filter_freq=2), "initializer": es.Zeros()}
    with pytest.raises(ValueError, match=r"cannot hold the rows.*no load_best_model_at_end"):
        attempt(trainer_in(tmp_path, **EVERY_TWO, load_best_model_at_end=True), convert=dynamic)
    assert not [table for table in small.tables() if table.startswith(f"{name}.")]
    trainer = attempt(trainer_in(tmp_path))
    with pytest.raises(ValueError, match="second train"):
        trainer.train()
    with pytest.raises(ValueError, match="pipeline already"):
        attempt(trainer)


def test_the_port_in_the_guide_saves_the_model_of_the_plain_script(small, tmp_path, monkeypatch):
    (diff,) = blocks(GUIDES / "frameworks.md", "diff")
    saved = []
    for other in "+-":
        monkeypatch.chdir(tmp_path)
        lines = (line[1:] for line in diff.splitlines() if line[:1] != other)
        exec("\n".join(lines), {"endpoints": small.endpoints})
        saved.append(transformers.LlamaForCausalLM.from_pretrained("final").state_dict())
        assert weights_in("final").keys() == saved[-1].keys()
    assert "llama.model.embed_tokens" in small.tables()
    torch.testing.assert_close(*saved, rtol=1e-4, atol=1e-5)
