"""Lightning callbacks whose checkpoint hooks keep state, write files, or do both."""

import contextlib
import functools
import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import evershard.torch as est
from corpus import program
from corpus.parts import BATCHES, RULE, loss_of, new_model, sgd
from evershard.local import free_ports

NEEDS = ["pytorch_lightning"]
QUIET = {"accelerator": "cpu", "enable_progress_bar": False, "enable_model_summary": False, "logger": False}
#: The first of three epochs is the best, so Lightning saves once.
BEST = len(BATCHES)


class Crash(Exception):
    pass


def new_module(make_local=sgd, crash_at=None):
    import pytorch_lightning as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = new_model()
            self.factor = 1.0

        def training_step(self, ids):
            if self.global_step == crash_at:
                raise Crash
            self.factor *= 0.9
            return self.factor * loss_of(self.net, ids)

        def validation_step(self, ids):
            self.log("loss", float(self.current_epoch), batch_size=1)

        def configure_optimizers(self):
            return est.Optimizer(self, local=make_local(self.parameters()))

    return Module()


def fit(script, save, load, name="run", crash_at=None, ranks=1, **options):
    """`save` and `load` are the hooks. Returns the plain model, or None after the crash."""
    import pytorch_lightning as pl

    hooks = pl.callbacks.LambdaCallback(on_save_checkpoint=save, on_load_checkpoint=load)
    best = pl.callbacks.ModelCheckpoint(script.scratch / name, monitor="loss")
    strategy = {"devices": ranks, "strategy": "ddp", "use_distributed_sampler": False} if ranks > 1 else {}
    trainer = pl.Trainer(max_epochs=3, callbacks=[best, hooks], **QUIET, **strategy)
    est.run_trainer(script.cluster, name, trainer, RULE, directory=script.scratch, **options)
    loader = DataLoader(BATCHES, batch_size=None)
    with contextlib.suppress(Crash):
        trainer.fit(module := new_module(crash_at=crash_at), loader, loader)
        return est.materialize(module)


def ignore(*_):
    pass


def with_torch(step):
    torch.save({"step": step}, "best.pt")


def with_pathlib(step):
    Path("best.json").write_text(json.dumps(step))


def atomically(step):
    descriptor, path = tempfile.mkstemp(dir=".")
    with open(descriptor, "w") as file:
        json.dump(step, file)
    os.replace(path, "best.json")


def with_rotation(step):
    for old in Path().glob("best-*.json"):
        old.unlink()
    with open("next", "w") as file:
        json.dump(step, file)
    os.rename("next", f"best-{step}.json")


def with_a_copy(step):
    with_pathlib(step)
    shutil.copy("best.json", "backup.json")


def saved_steps():
    files = Path().iterdir()
    return sorted({torch.load(one)["step"] if one.suffix == ".pt" else int(one.read_text()) for one in files})


WRITERS = {one.__name__: {"write": one} for one in (with_torch, with_pathlib, atomically, with_rotation, with_a_copy)}


@program(each=WRITERS, needs=NEEDS)
def writes_a_file_beside_the_best_checkpoint(script, write):
    def save(trainer, module, checkpoint):
        write(trainer.global_step)

    fit(script, save, ignore, crash_at=BEST + 2)
    script.expect("at the crash", saved_steps(), [BEST])
    script.note("model", fit(script, save, ignore))
    script.expect("at the end", saved_steps(), [BEST])


@program(needs=NEEDS)
def writes_on_one_rank_while_the_other_waits(script):
    def save(trainer, module, checkpoint):
        if trainer.is_global_zero:
            with_torch(trainer.global_step)
        trainer.strategy.barrier()

    group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_ports(1), "GLOO_SOCKET_IFNAME": "lo"}
    main = functools.partial(fit, script, save, ignore, ranks=2)
    script.expect("exit codes", script.wait(*[script.start(main, LOCAL_RANK=rank, **group) for rank in (0, 1)]), [0, 0])
    script.expect("steps", saved_steps(), [BEST])


@program(needs=NEEDS)
def uploads_the_best_checkpoint(script):
    """A program that it starts stands for the upload."""

    def save(trainer, module, checkpoint):
        subprocess.run(["sh", "-c", f"echo {trainer.global_step} > best.json"], check=True)

    fit(script, save, ignore, crash_at=BEST + 2)
    fit(script, save, ignore)
    script.expect("steps", saved_steps(), [BEST])


def load_factor(trainer, module, checkpoint):
    module.factor = checkpoint.get("factor", module.factor)


def expect_exact_restart(script, save, load, **options):
    calm = fit(script, save, load, name="calm", **options)
    fit(script, save, load, crash_at=BEST + 2, **options)
    script.expect("model", fit(script, save, load, **options), calm)


def through_a_temporary_file(factor):
    with tempfile.TemporaryDirectory() as directory:
        torch.save(factor, f"{directory}/factor")
        return torch.load(f"{directory}/factor")


def after_a_command(factor):
    subprocess.run(["true"], check=True)
    return factor


def with_a_log(factor):
    with open("../factors.log", "a") as log:
        print(factor, file=log)
    assert Path("../factors.log").read_text().endswith(f"{factor}\n")
    return factor


KEEPERS = {one.__name__: {"convert": one} for one in (float, through_a_temporary_file, after_a_command, with_a_log)}


@program(each=KEEPERS, needs=NEEDS)
def keeps_a_value_in_the_checkpoint(script, convert):
    def save(trainer, module, checkpoint):
        checkpoint["factor"] = convert(module.factor)

    expect_exact_restart(script, save, load_factor)


@program(needs=NEEDS)
def keeps_a_value_only_after_a_warm_up(script):
    def save(trainer, module, checkpoint):
        if trainer.global_step > 3:
            checkpoint["factor"] = module.factor

    expect_exact_restart(script, save, load_factor)


@program(needs=NEEDS)
def keeps_a_value_and_writes_a_file(script):
    def save(trainer, module, checkpoint):
        with_torch(trainer.global_step)
        checkpoint["factor"] = module.factor

    expect_exact_restart(script, save, load_factor)
    script.expect("steps", saved_steps(), [BEST])


def save_beside(trainer, module, checkpoint):
    checkpoint["path"] = "factor.pt"
    torch.save(module.factor, checkpoint["path"])


def load_beside(trainer, module, checkpoint):
    module.factor = torch.load(checkpoint["path"])


def save_atomically(trainer, module, checkpoint):
    checkpoint["path"] = f"../factor-{trainer.global_step}.json"
    Path("../next").write_text(json.dumps(module.factor))
    os.replace("../next", checkpoint["path"])


def load_if_present(trainer, module, checkpoint):
    if (path := Path(checkpoint["path"])).exists():
        module.factor = json.loads(path.read_text())


@program(needs=NEEDS)
def keeps_a_value_in_a_file_of_its_step(script):
    expect_exact_restart(script, save_atomically, load_if_present)


@program(needs=NEEDS)
def keeps_a_value_in_one_file(script):
    expect_exact_restart(script, save_beside, load_beside)
    script.expect("factor", round(torch.load("factor.pt"), 6), round(0.9**BEST, 6))


@program(needs=NEEDS)
def keeps_a_value_in_a_file_of_the_first_rank(script):
    def save(trainer, module, checkpoint):
        checkpoint["path"] = "../factor.pt"
        if trainer.is_global_zero:
            torch.save(module.factor, checkpoint["path"])

    main = functools.partial(expect_exact_restart, script, save, load_beside, ranks=2)
    group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_ports(1), "GLOO_SOCKET_IFNAME": "lo"}
    script.expect("exit codes", script.wait(*[script.start(main, LOCAL_RANK=rank, **group) for rank in (0, 1)]), [0, 0])


@program(needs=NEEDS)
def is_called_only_for_saved_checkpoints(script):
    steps = []
    fit(script, lambda trainer, *_: steps.append(trainer.global_step), ignore)
    script.expect("steps", steps, [BEST])


@program(needs=NEEDS)
def names_its_groups_for_the_rate_monitor(script):
    import pytorch_lightning as pl

    def make_local(parameters):
        return sgd([{"params": [one], "name": f"part {at}"} for at, one in enumerate(parameters)])

    module = est.convert(new_module(make_local), script.cluster, RULE, name="plain")
    options = {**QUIET, "logger": pl.loggers.CSVLogger(script.scratch), "enable_checkpointing": False}
    trainer = pl.Trainer(max_epochs=1, callbacks=[pl.callbacks.LearningRateMonitor()], **options)
    trainer.fit(module, DataLoader(BATCHES, batch_size=None))
    script.expect("steps", trainer.global_step, len(BATCHES))
    script.note("model", est.materialize(module))
