"""A fit under `run_trainer` ends with the same bits however often it is killed, and matches plain Lightning.

Each start is a forked process for each rank, and a kill is SIGKILL.
"""

import contextlib
import multiprocessing
import os
import random
import signal
import sys
import warnings
from pathlib import Path

import pytest
import pytorch_lightning as pl
import torch
import torch._dynamo
import torchmetrics
from lightning_models import RULE, Crash, Ranker, outputs, trainer_in
from pytorch_lightning.callbacks import EarlyStopping, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset
from torch_models import ADAGRAD, ROWS, Net, adagrad, batch

import evershard as es
import evershard.torch as est

HOOKS = (
    "on_fit_start on_sanity_check_start on_train_start on_train_epoch_start on_train_batch_start on_before_backward "
    "on_before_optimizer_step on_train_batch_end on_validation_start on_validation_batch_end on_validation_end "
    "on_save_checkpoint on_train_epoch_end on_train_end on_fit_end"
)
QUIET = {"accelerator": "cpu", "enable_progress_bar": False, "enable_model_summary": False, "log_every_n_steps": 1}


class Samples(Dataset):
    """Draws from the global generator, as an augmentation does."""

    def __init__(self, count):
        self.ids = torch.cat([batch(seed) for seed in range(count)])

    def __len__(self):
        return len(self.ids)

    def __getitem__(self, at):
        return (self.ids[at] + torch.randint(2, ())) % ROWS


class Unsized(IterableDataset):
    def __iter__(self):
        return map(batch, range(5))


class Module(pl.LightningModule):
    def __init__(self, case, wrap):
        super().__init__()
        self.case, self.wrap, self.net, self.mean = case, wrap, Net(), torchmetrics.MeanMetric()
        self.net.head = nn.Sequential(nn.BatchNorm1d(4), nn.Dropout(0.2), self.net.head)
        self.seen, self.epochs, self.losses = 0, [], torchmetrics.CatMetric()
        self.automatic_optimization = not case.get("is_manual")

    def training_step(self, ids):
        loss = self.net(ids) * (1 + self.seen / 100)
        self.mean(loss.detach())
        self.losses.update(loss.detach())
        self.log("loss", loss, on_epoch=True, sync_dist=True)
        self.log("mean", self.mean, on_step=False, on_epoch=True)
        self.log("worst", loss, on_step=False, on_epoch=True, reduce_fx=max, sync_dist=True)
        if not self.automatic_optimization:
            self.optimizers().zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()
            self.lr_schedulers().step()
        return loss

    def on_train_batch_end(self, outputs, ids, index):
        self.seen += len(ids) + index

    def validation_step(self, ids):
        # It gets worse in the end, so that early stopping and the best checkpoint have something to find.
        self.log("val", self.net(ids) + abs(self.global_step - 6), sync_dist=True)

    def on_train_epoch_end(self):
        self.epochs.append([float(self.trainer.callback_metrics[key]) for key in ("loss_epoch", "mean", "worst")])
        self.epochs.append(self.losses.compute().tolist())
        self.losses.reset()

    def on_save_checkpoint(self, checkpoint):
        checkpoint["own"] = self.seen, self.epochs

    def on_load_checkpoint(self, checkpoint):
        self.seen, self.epochs = checkpoint["own"]

    def configure_optimizers(self):
        optimizer, schedulers = self.wrap(self), torch.optim.lr_scheduler
        config = {
            "step": lambda: {"scheduler": schedulers.StepLR(optimizer, 1, 0.9), "interval": "step"},
            "epoch": lambda: {"scheduler": schedulers.StepLR(optimizer, 1, 0.7)},
            "plateau": lambda: {"scheduler": schedulers.ReduceLROnPlateau(optimizer, patience=0), "monitor": "val"},
        }
        return {"optimizer": optimizer, "lr_scheduler": config[self.case["scheduler"]]()}


class Killer(pl.Callback):
    """Notes each point of the fit, and dies at one."""

    def __init__(self, point, number):
        self.points = []

        def reach(hook):
            def method(trainer, *_, **__):
                self.points.append((hook, trainer.fit_loop.total_batch_idx))
                if self.points[-1] == point and trainer.global_rank == trainer.world_size - 1:
                    os.kill(os.getpid(), number)

            return method

        vars(self).update({hook: reach(hook) for hook in HOOKS.split()})


CASES = {
    "early stopping": {
        "trainer": {"max_epochs": 9, "accumulate_grad_batches": 2, "gradient_clip_val": 0.5},
        "scheduler": "plateau",
        "overlap": True,
    },
    "max_steps inside an epoch": {
        "trainer": {"max_steps": 8, "accumulate_grad_batches": 2, "val_check_interval": 3, "num_sanity_val_steps": 0},
        "scheduler": "step",
        "every": 2,
        "workers": 1,
    },
    "early stopping inside an epoch": {
        "trainer": {"max_epochs": 9, "val_check_interval": 2, "limit_train_batches": 4},
        "scheduler": "epoch",
        "overlap": True,
    },
    "resident rows": {
        "trainer": {"max_epochs": 9, "accumulate_grad_batches": 2, "val_check_interval": 3},
        "scheduler": "step",
        "overlap": None,
    },
    "no length": {
        "trainer": {"max_epochs": 2},
        "scheduler": "step",
        "is_unsized": True,
        "is_manual": True,
        "options": {"data": "unsized"},
    },
    "two ranks": {
        "trainer": {"max_epochs": 9, "accumulate_grad_batches": 2, "devices": 2, "strategy": "ddp"},
        "scheduler": "epoch",
        "overlap": True,
        "every": 2,
    },
    "two ranks on resident rows": {
        "trainer": {"max_epochs": 9, "accumulate_grad_batches": 2, "devices": 2, "strategy": "ddp"},
        "scheduler": "step",
        "overlap": None,
        "every": 2,
    },
}


def tensors(state):
    return {key: value.clone() for key, value in state.items() if not key.endswith("_extra_state")}


def fit(case, directory, endpoints=None, point=None, number=signal.SIGKILL):
    """Without `endpoints`, this is plain Lightning."""
    pl.seed_everything(0, verbose=False)
    wrap = adagrad if endpoints is None else lambda module: est.Optimizer(module, local=adagrad(module))
    module, killer, stopping = Module(case, wrap), Killer(point, number), EarlyStopping("val", patience=2)
    best = ModelCheckpoint(monitor="val", save_top_k=2)
    regular = [ModelCheckpoint(directory / "all", every_n_train_steps=2, save_top_k=-1)] if "every" in case else []
    callbacks = [killer, stopping, best, *regular]
    trainer = pl.Trainer(callbacks=callbacks, default_root_dir=directory, **QUIET, **case["trainer"])
    if endpoints is not None:
        options = {"overlap": case.get("overlap", False), "directory": directory, **case.get("options", {})}
        est.run_trainer(es.connect(endpoints), directory.name, trainer, ADAGRAD, harmless=["*.points"], **options)
    workers = {"num_workers": 1, "persistent_workers": True} if "workers" in case else {}
    train = DataLoader(Samples(5 * trainer.num_devices), 8, shuffle=True)
    train = DataLoader(Unsized(), None) if "is_unsized" in case else train
    trainer.fit(module, train, DataLoader(Samples(2).ids, 8, **workers))
    files = sorted((directory / "all").glob("*.ckpt"))
    return {
        "weights": tensors(module.state_dict()),
        "counts": [trainer.global_step, trainer.current_epoch, stopping.wait_count, module.seen],
        "rates": [trainer.optimizers[0].param_groups[-1]["lr"]],
        "epochs": module.epochs,
        "scores": sorted(best.best_k_models.values()),
        "best": tensors(torch.load(best.best_model_path)["state_dict"]),
        "files": {path.stem.split("-v")[0]: tensors(torch.load(path)["state_dict"]) for path in files},
        "points": killer.points,
    }


def start(case, directory, *args):
    """Returns the result of rank 0, or None if a rank was killed."""

    def rank(number):
        os.setsid()
        if ranks > 1:
            os.environ.update(LOCAL_RANK=str(number), MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
            os.environ.update(GLOO_SOCKET_IFNAME="lo")
        warnings.simplefilter("error", es.EvershardWarning)
        torch.save(fit(case, directory, *args), directory / f"result-{number}")

    ranks, port = case["trainer"].get("devices", 1), sys.modules["evershard.local"].free_ports(1)
    directory.mkdir(exist_ok=True)
    (directory / "result-0").unlink(missing_ok=True)
    processes = [multiprocessing.get_context("fork").Process(target=rank, args=(at,)) for at in range(ranks)]
    try:
        for process in processes:
            process.start()
        for process in reversed(processes):
            # A loader's processes would keep the pipe open by which `join` notices the end.
            for _ in range(12_000):
                if process.exitcode is None:
                    process.join(0.01)
            if process.exitcode in (-signal.SIGKILL, 128 + signal.SIGTERM):
                return None
            assert process.exitcode == 0
    finally:
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.join()
    return torch.load(directory / "result-0") if (directory / "result-0").exists() else None


def assert_equal(ours, expected, tolerance=0.0):
    torch.testing.assert_close({**ours, "points": []}, {**expected, "points": []}, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_a_fit_that_is_killed_at_every_kind_of_point_ends_as_an_undisturbed_one(small, name, tmp_path, case):
    expected = start(case, tmp_path / f"{name}-whole", small.endpoints)
    assert_equal(expected, start(case, tmp_path / "plain"), 1e-4)
    points, chosen = list(dict.fromkeys(expected["points"])), set()
    for hook in HOOKS.split():
        of_hook = [point for point in points if point[0] == hook]
        chosen.update(random.Random(hook).sample(of_hook, min(len(of_hook), 2)), of_hook[-1:])
    for point in sorted(chosen, key=points.index):
        assert start(case, tmp_path / name, small.endpoints, point) is None, point
    # The second start finds a finished fit.
    for _ in range(2):
        assert_equal(start(case, tmp_path / name, small.endpoints), expected)


@pytest.mark.parametrize("options", [{}, {"mirror": True}])
def test_a_fit_survives_the_loss_of_its_hosts(small, name, tmp_path, options):
    def on_host(host, *point):
        moved = {**case, "options": {**options, "directory": tmp_path / host}}
        return start(moved, tmp_path / name, small.endpoints, *point)

    case = CASES["two ranks" if options else "no length"]
    assert on_host("lost", ("on_before_backward", 7)) is None
    ours = on_host("new")
    assert ("on_before_backward", 3) not in ours["points"]
    assert_equal(ours, start(case, tmp_path / f"{name}-whole", small.endpoints))


def test_sigterm_and_a_higher_limit_continue_inside_the_epoch(small, name, tmp_path):
    case = {"trainer": {"max_steps": 7, "val_check_interval": 1}, "scheduler": "step", "overlap": True}
    assert start(case, tmp_path / name, small.endpoints, ("on_before_backward", 1), signal.SIGTERM) is None
    short = start({**case, "trainer": {**case["trainer"], "max_steps": 3}}, tmp_path / name, small.endpoints)
    ours, expected = (start(case, tmp_path / one, small.endpoints) for one in (name, f"{name}-whole"))
    assert short["counts"][0] == 3 and ours["counts"] == expected["counts"]
    torch.testing.assert_close(ours["weights"], expected["weights"], rtol=0, atol=0)


def test_a_new_stage_has_its_own_counters_and_the_best_checkpoint_loads(small, name, tmp_path):
    loader = DataLoader(Samples(3).ids, 8)
    for stage in ("first", "second"):
        module = Module({"scheduler": "step"}, lambda one: est.Optimizer(one, local=adagrad(one)))
        trainer = pl.Trainer(max_epochs=3, callbacks=ModelCheckpoint(monitor="val"), default_root_dir=tmp_path, **QUIET)
        est.run_trainer(small, name, trainer, ADAGRAD, stage=stage, directory=tmp_path)
        trainer.fit(module, loader, loader)
        assert trainer.global_step == 9 and len(module.epochs) == 6
    trainer.validate(module, loader, ckpt_path="best", verbose=False)
    best = torch.load(trainer.checkpoint_callback.best_model_path)
    assert best["global_step"] == 6
    loaded = est.load(small, name, Module({}, None))
    torch.testing.assert_close(tensors(loaded.state_dict()), tensors(best["state_dict"]))


@pytest.mark.filterwarnings("error::evershard.EvershardWarning")
@pytest.mark.parametrize("tables", [1, 2])
def test_named_groups_keep_their_names_under_the_rate_monitor(small, name, tmp_path, tables):
    def wrap(module):
        groups = [{"params": one.parameters(), "name": f"part{at}"} for at, one in enumerate(module.parts)]
        return est.Optimizer(module, local=torch.optim.SGD(groups, lr=0.1))

    class Named(pl.LightningModule):
        configure_optimizers = wrap

        def training_step(self, ids):
            return self.parts[-1](sum(one(ids) for one in self.parts[:-1])).sum()

    module, monitor = Named(), pl.callbacks.LearningRateMonitor()
    module.parts = nn.ModuleList([*(nn.Embedding(8, 2) for _ in range(tables)), nn.Linear(2, 1)])
    trainer = pl.Trainer(max_epochs=1, callbacks=monitor, logger=pl.loggers.CSVLogger(tmp_path), **QUIET)
    trainer.fit(est.convert(module, small, es.SGD(lr=0.5), name=name), DataLoader(range(8), 8))
    assert monitor.lrs["lr-Optimizer/pg1"][-1] == 0.5 and monitor.lrs["lr-Optimizer/part0"][-1] == 0.1
    assert dict(trainer.optimizers[0].table_groups[0]).get("name") == ("part0" if tables == 1 else None)


@pytest.mark.filterwarnings("error::evershard.EvershardWarning")
def test_a_restart_that_seeks_is_exact_and_skips_the_trained_batches(small, name, tmp_path):
    def attempt(name, crash_at=None):
        def augment(ids):
            loaded.append(ids)
            return torch.tensor(ids) + torch.randint(4, ())

        loaded, module, trainer = [], Ranker(crash_at), trainer_in(tmp_path, max_epochs=2)
        est.run_trainer(small, name, trainer, RULE, seek=True, directory=tmp_path, harmless=["loaded"])
        trainer.fit(module, DataLoader(range(32), 2, shuffle=True, collate_fn=augment))
        return outputs(module), len(loaded)

    with pytest.raises(Crash):
        attempt(name, crash_at=29)
    # Three batches are left, and two trained ones are loaded for their checksums.
    assert attempt(name) == (attempt(f"{name}-whole")[0], 5)


def test_what_cannot_continue_exactly_is_refused(small, name, tmp_path):
    def attempt(wrap=lambda one: est.Optimizer(one, local=adagrad(one)), data=None, path=None, **options):
        trainer = pl.Trainer(max_epochs=1, default_root_dir=tmp_path, **QUIET, **options)
        est.run_trainer(small, name, trainer, ADAGRAD, directory=tmp_path)
        trainer.fit(Module({"scheduler": "step"}, wrap), data or loader, loader, ckpt_path=path)
        return trainer

    loader = DataLoader(Samples(2).ids, 8)
    with pytest.raises(TypeError, match=r"wrap yours in evershard\.torch\.Optimizer"):
        attempt(adagrad)
    assert not [table for table in small.tables() if table.startswith(f"{name}.")]
    for options, message in [
        ({"fast_dev_run": True}, "fast_dev_run"),
        ({"strategy": "ddp_spawn"}, "spawned"),
        ({"reload_dataloaders_every_n_epochs": 2}, "reload"),
        ({"data": [loader, loader]}, "one training loader"),
    ]:
        with pytest.raises(ValueError, match=message):
            attempt(**options)
    trainer = attempt()
    with pytest.raises(ValueError, match="second fit"):
        trainer.fit(trainer.lightning_module, loader)
    with pytest.raises(ValueError, match="remove ckpt_path="):
        attempt(path=Path(trainer.checkpoint_callback.best_model_path))
