"""Scripts for the ``Trainer`` of transformers, and their starts: a forked process for each rank."""

import contextlib
import multiprocessing
import os
import signal
import sys
import warnings
from pathlib import Path

import safetensors.torch
import torch
import torch._dynamo
import transformers
from torch.utils.data import IterableDataset
from transformers import EarlyStoppingCallback, LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback
from transformers.trainer_callback import ExportableState

import evershard as es
import evershard.torch as est

HOOKS = (
    "on_train_begin on_epoch_begin on_step_begin on_substep_end on_pre_optimizer_step on_optimizer_step on_step_end "
    "on_log on_prediction_step on_evaluate inside_save on_save on_epoch_end on_train_end"
)
QUIET = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "save_strategy": "no"}
TOKENS = 48
RATE = 0.3
RULE = es.SGD(lr=RATE)


def llama():
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=TOKENS, attention_dropout=0.1, **sizes))


def samples(count):
    ids = torch.randint(TOKENS, (count, 6), generator=torch.Generator().manual_seed(count))
    return [{"input_ids": one, "labels": one} for one in ids]


def mask(features):
    """Draws from the generator that dropout uses, as the collator for masked language models does."""
    batch = transformers.default_data_collator(features)
    return {**batch, "input_ids": batch["input_ids"] * (torch.rand(batch["input_ids"].shape) > 0.2)}


class Unsized(IterableDataset):
    def __init__(self, data):
        self.data = data

    def __iter__(self):
        return iter(self.data)


class Counter(TrainerCallback, ExportableState):
    """Has a state in both of the places that transformers offers."""

    def __init__(self, steps=0):
        self.steps = steps
        self.epochs = 0

    def on_step_end(self, *_, **__):
        self.steps += 1

    def on_epoch_begin(self, *_, **__):
        self.epochs += 1

    def state(self):
        return {"args": {"steps": self.steps}, "attributes": {"epochs": self.epochs}}


class Killer(TrainerCallback):
    """Notes each point of the training, and makes the last rank die at one."""

    def __init__(self, point, number=signal.SIGKILL):
        self.points = []

        def reach(hook):
            def method(args, state, *_, **__):
                self.points.append((hook, state.global_step))
                if self.points[-1] == point and args.process_index == args.world_size - 1:
                    os.kill(os.getpid(), number)

            return method

        vars(self).update({hook: reach(hook) for hook in HOOKS.split()})

    def watch(self, trainer):
        def save_rest(*args):
            self.inside_save(trainer.args, trainer.state)
            original(*args)

        original = trainer._save_rng_state
        trainer._save_rng_state = save_rest
        trainer.add_callback(self)


def language_model(case, directory):
    """Returns the trainer of a case."""

    def metrics(prediction):
        # It gets worse after step 4, so that early stopping and the best checkpoint have something to find.
        return {"distance": float(prediction.predictions.mean()) + abs(trainer.state.global_step - 4)}

    model = case.get("wrap", lambda model: model)(llama())
    options = {"per_device_train_batch_size": 2, "optim": "sgd", "learning_rate": RATE, "logging_steps": 2}
    arguments = transformers.TrainingArguments(directory / "output", **{**QUIET, **options, **case["arguments"]})
    data = case.get("data", list)(samples(10 * arguments.world_size))
    callbacks = [Counter(), *([EarlyStoppingCallback(case["patience"])] if "patience" in case else [])]
    given = {"callbacks": callbacks, "compute_metrics": metrics, "optimizers": (None, None)}
    given.update(case.get("given", lambda model: {})(model))
    trainer = Trainer(model, arguments, case.get("collate", mask), data, samples(4), **given)
    return trainer


def trainer_in(directory, model=None, data=None, given=None, kind=Trainer, **arguments):
    options = {**QUIET, "max_steps": 3, "per_device_train_batch_size": 2, **arguments}
    arguments = transformers.TrainingArguments(directory / "output", **options)
    return kind(model or llama(), arguments, mask, data or samples(10), samples(2), **given or {})


class Crash(TrainerCallback):
    def __init__(self, step):
        self.step = step

    def on_step_begin(self, args, state, control, **_):
        if state.global_step == self.step:
            raise MemoryError


def weights_of(trainer):
    return est.materialize(trainer.model).state_dict()


def finish(cluster, name, trainer, **options):
    est.run_trainer(cluster, name, trainer, RULE, directory=trainer.args.output_dir, **options)
    trainer.train()
    return weights_of(trainer)


def weights_in(folder):
    files = (safetensors.torch.load_file(path) for path in sorted(Path(folder).rglob("*.safetensors")))
    return {key: one for tensors in files for key, one in tensors.items()}


def parameters_in(folder):
    """Leaves out the records that name the tables, which differ between runs."""
    return {key: one for key, one in weights_in(folder).items() if not key.endswith("_extra_state")}


def train(case, directory, endpoints=None, point=None, number=signal.SIGKILL):
    """Without `endpoints`, this is the plain trainer."""
    trainer = case.get("build", language_model)(case, directory)
    killer = Killer(point, number)
    killer.watch(trainer)
    if endpoints is not None:
        options = {"directory": directory, **case.get("options", {})}
        options = {"harmless": ["*.points"], "resident": False, **options}
        est.run_trainer(es.connect(endpoints), directory.name, trainer, case.get("rule", RULE), **options)
    output = trainer.train(case.get("resume"))
    trainer.save_model(str(directory / "final"))
    if not trainer.is_world_process_zero():
        return None
    state = trainer.state
    timed = ("runtime", "per_second", "preparation_time")
    counters = [one.state() for one in trainer.callback_handler.callbacks if isinstance(one, ExportableState)]
    return {
        "weights": (trainer.model if endpoints is None else est.materialize(trainer.model)).state_dict(),
        "saved": parameters_in(directory / "final"),
        "files": {path.name: parameters_in(path) for path in (directory / "output").glob("checkpoint-*")},
        "best": int((state.best_model_checkpoint or "-0").rpartition("-")[2]),
        "log": [{key: one for key, one in line.items() if not key.endswith(timed)} for line in state.log_history],
        "counts": [state.global_step, state.epoch, state.num_input_tokens_seen, output.training_loss, counters],
        "points": killer.points,
    }


def start(case, directory, *args, script=train):
    """Returns the result of rank 0, or None if a rank was killed."""

    def rank(number):
        os.setsid()
        if ranks > 1:
            os.environ.update(RANK=str(number), LOCAL_RANK=str(number), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
            os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), GLOO_SOCKET_IFNAME="lo")
        warnings.simplefilter("error", es.EvershardWarning)
        torch.save(script(case, directory, *args), directory / f"result-{number}")

    ranks = case.get("ranks", 1)
    port = sys.modules["evershard.local"].free_ports(1)
    directory.mkdir(exist_ok=True)
    processes = [multiprocessing.get_context("fork").Process(target=rank, args=(at,)) for at in range(ranks)]
    try:
        for process in processes:
            process.start()
        for process in reversed(processes):
            # A loader's processes would keep the pipe open by which `join` notices the end.
            for _ in range(12_000):
                if process.exitcode is None:
                    process.join(0.01)
            if process.exitcode in (-signal.SIGKILL, -signal.SIGTERM, 128 + signal.SIGTERM):
                return None
            assert process.exitcode == 0
    finally:
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.join()
    return torch.load(directory / "result-0")


def assert_equal(ours, expected, tolerance=0.0):
    torch.testing.assert_close({**ours, "points": []}, {**expected, "points": []}, rtol=tolerance, atol=tolerance)


def trained_steps(result):
    return [step for hook, step in result["points"] if hook == "on_optimizer_step"]
