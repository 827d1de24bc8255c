"""Lightning's files under `run_trainer` give the rows and the layers of one step, or an error."""

import multiprocessing
import os
import re
import shutil
import signal
import sys

import pytest
import pytorch_lightning as pl
import torch
import torch._dynamo
from lightning_models import LOADER, RULE, Crash, Ranker, outputs, trainer_in
from pytorch_lightning.callbacks import ModelCheckpoint
from targets import replace_with_file

import evershard as es
import evershard.torch as est
from evershard._run.stored.journal import Journal

pytestmark = pytest.mark.filterwarnings("error::evershard.EvershardWarning")
LARGE = {"max_pull_bytes": 100}
#: The device of the embedding, and the arguments of `convert`.
KINDS = {"uploaded": ("cpu", LARGE), "generated": ("meta", LARGE), "unbounded": ("meta", {"unbounded": True})}


@pytest.fixture
def team(small, name):
    with es.connect(small.endpoints, namespace=name) as cluster:
        yield cluster


@pytest.fixture
def fit(team, tmp_path):
    def fit(module, *callbacks, convert=LARGE, target="target", folder="files", host="host", name="run", **options):
        best = ModelCheckpoint(tmp_path / folder, monitor="val", save_last=True)
        trainer = trainer_in(tmp_path, best, *callbacks, **options)
        schedule = target and es.CheckpointEvery((tmp_path / target).as_uri(), seconds=3600)
        (tmp_path / host).mkdir(exist_ok=True)
        est.run_trainer(
            team, name, trainer, RULE, convert=convert, checkpoints=schedule, directory=tmp_path / host, overlap=True
        )
        trainer.fit(module, LOADER, LOADER)
        return trainer

    return fit


def load(trainer, path="best"):
    trainer.validate(trainer.lightning_module, LOADER, ckpt_path=path, verbose=False)
    return outputs(trainer.lightning_module)


def on_ranks(count, function):
    """Returns the exit codes."""

    def rank(number):
        os.environ.update(LOCAL_RANK=str(number), MASTER_ADDR="127.0.0.1", MASTER_PORT=port, GLOO_SOCKET_IFNAME="lo")
        function()

    port = str(sys.modules["evershard.local"].free_ports(1))
    processes = [multiprocessing.get_context("fork").Process(target=rank, args=(at,)) for at in range(count)]
    try:
        for process in processes:
            process.start()
        return [process.join(120) or process.exitcode for process in processes]
    finally:
        for process in processes:
            process.kill()


@pytest.mark.parametrize("kind", KINDS)
def test_a_file_of_large_tables_loads_its_own_step(team, fit, tmp_path, kind):
    device, convert = KINDS[kind]
    with pytest.raises(Crash):
        fit(Ranker(6, device), convert=convert)
    trainer = fit(module := Ranker(None, device), convert=convert)
    names = [one["name"] for one in team.checkpoints((tmp_path / "target").as_uri())]
    steps = sorted({torch.load(one)["global_step"] for one in (tmp_path / "files").iterdir()})
    assert [int(one.split("-")[1]) for one in names if one.startswith("lightning-")] == steps
    trainer.save_checkpoint(tmp_path / "final.ckpt")
    best, last, path = module.by_step[8], module.by_step[16], trainer.checkpoint_callback.best_model_path
    if kind == "unbounded":
        with pytest.raises(RuntimeError, match="is unbounded") as raised:
            Ranker.load_from_checkpoint(path)
        _, url, checkpoint, namespace = re.findall("'(.*?)'", str(raised.value))
        assert outputs(est.load(url, "run", Ranker(), checkpoint=checkpoint, namespace=namespace)) == best
    else:
        assert outputs(Ranker.load_from_checkpoint(path, device=device)) == best
    assert outputs(module) == last != best
    assert load(trainer) == best == outputs(est.load(team, "run", Ranker()))
    trainer = fit(Ranker(None, device), convert=convert)
    assert [load(trainer, tmp_path / "final.ckpt"), load(trainer)] == [last, best]


@pytest.mark.parametrize("kind", KINDS)
def test_a_restart_undoes_interrupted_loads(fit, tmp_path, monkeypatch, kind):
    def crash(*_):
        raise Crash

    device, convert = KINDS[kind]
    trainer = fit(module := Ranker(None, device), ModelCheckpoint(tmp_path, "{step}", save_top_k=-1), convert=convert)
    monkeypatch.setattr(Journal, "save_layers", crash)
    for step in (12, 4):
        with pytest.raises(Crash):
            load(trainer, tmp_path / f"step={step}.ckpt")
    assert outputs(fit(Ranker(None, device), convert=convert).lightning_module) == module.by_step[16]


def test_a_file_without_its_rows_loads_only_at_its_own_step(fit, tmp_path):
    trainer = fit(module := Ranker(), ModelCheckpoint(tmp_path, "final"))
    (tmp_path / "target").rename(tmp_path / "moved")
    path = trainer.checkpoint_callback.best_model_path
    for attempt in (lambda: load(trainer), lambda: Ranker.load_from_checkpoint(path)):
        with pytest.raises((RuntimeError, es.EvershardError), match="cannot read the rows"):
            attempt()
    assert outputs(module) == module.by_step[16] == load(trainer, tmp_path / "final.ckpt")
    module.load_state_dict(Ranker().state_dict())
    with pytest.raises((RuntimeError, es.EvershardError), match="cannot read the rows"):
        load(trainer, tmp_path / "final.ckpt")


def test_a_file_whose_rows_were_not_saved_is_not_written(fit, tmp_path):
    class Blocker(pl.Callback):
        def on_train_start(self, *_):
            replace_with_file(tmp_path / "target", tmp_path / "moved")

    with pytest.raises(RuntimeError, match="check the target"):
        fit(Ranker(), Blocker())
    assert not list(tmp_path.rglob("*.ckpt"))


def test_without_a_target_the_files_have_the_rows_or_the_fit_is_refused(fit):
    with pytest.raises(ValueError, match="checkpoints="):
        fit(Ranker(None, "meta"), name="meta", target=None)
    trainer = fit(module := Ranker(), target=None)
    assert load(trainer) == module.by_step[8] != module.by_step[16]


@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_another_run_loads_a_file_only_with_all_rows(fit, device):
    path = fit(module := Ranker(None, device), max_epochs=2).checkpoint_callback.best_model_path
    other = fit(Ranker(None, device), name="other", folder="other", max_epochs=1)
    if device == "cpu":
        assert load(other, path) == module.by_step[8]
    else:
        with pytest.raises(RuntimeError, match="of another run"):
            load(other, path)


@pytest.mark.parametrize("convert", [{}, LARGE], ids=["small", "large"])
def test_a_file_from_before_the_commit_is_refused(fit, tmp_path, convert):
    class Saving(Ranker):
        def on_train_batch_end(self, *_):
            if self.global_step == 4:
                self.trainer.save_checkpoint(tmp_path / "early.ckpt")

    with pytest.raises(RuntimeError, match="class Checkpoint"):
        fit(Saving(), convert=convert, max_epochs=2)
    assert not (tmp_path / "early.ckpt").exists()


@pytest.mark.parametrize("crash_at, is_kept, best", [(6, True, 8), (10, True, 8), (10, False, 12)])
def test_a_new_directory_gets_the_new_files_and_the_best_is_remembered(fit, tmp_path, crash_at, is_kept, best):
    with pytest.raises(Crash):
        fit(first := Ranker(crash_at), folder="first")
    if not is_kept:
        shutil.rmtree(tmp_path / "first")
    trainer = fit(second := Ranker(), folder="second")
    assert load(trainer) == {**first.by_step, **second.by_step}[best]
    assert any(tmp_path.glob("second/epoch=*")) == (best > crash_at)


def test_a_slurm_requeue_continues_on_another_host(fit, tmp_path, monkeypatch):
    class Preempted(Ranker):
        def on_train_batch_end(self, *_):
            if self.global_step in (3, 6):
                signal.raise_signal(signal.SIGUSR1 if self.global_step == 3 else signal.SIGTERM)

    expected = outputs(fit(Ranker(), name="whole", folder="whole").lightning_module)
    (tmp_path / "scontrol").write_text('#!/bin/sh\necho "$@" > "$0.called"\n')
    (tmp_path / "scontrol").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    for key, value in {"NTASKS": 1, "JOB_NAME": "train", "JOB_ID": 7, "PROCID": 0, "LOCALID": 0, "NODEID": 0}.items():
        monkeypatch.setenv(f"SLURM_{key}", str(value))
    with pytest.raises(SystemExit) as ended:
        fit(Preempted())
    assert ended.value.code == 143 and (tmp_path / "scontrol.called").read_text() == "requeue 7\n"
    assert not list(tmp_path.glob("hpc_*"))
    # Release 0.6.0 has left such files.
    shutil.copy(tmp_path / "files/last.ckpt", tmp_path / "hpc_ckpt_1.ckpt")
    trainer = fit(module := Ranker(), host="other")
    assert load(trainer, None) == expected
    trainer.validate(dataloaders=LOADER, verbose=False)
    assert outputs(module) == module.by_step[8]


def test_two_ranks_report_sigterm_and_load_the_best_file(team, fit, tmp_path):
    class Preempted(Ranker):
        """The ranks get the signal on either side of a collective."""

        def on_train_batch_start(self, *_):
            if (self.global_step, self.global_rank) == (2, 1):
                signal.raise_signal(signal.SIGTERM)

        def on_train_batch_end(self, *_):
            if (self.global_step, self.global_rank) == (3, 0):
                signal.raise_signal(signal.SIGTERM)

    def finish():
        trainer = fit(module := Ranker(), host="other", folder="other", **ranks)
        assert load(trainer) == module.by_step[4] != module.by_step[8]
        torch.save(module.by_step[4], tmp_path / f"best-{trainer.global_rank}")

    ranks = {"devices": 2, "strategy": "ddp"}
    assert on_ranks(2, lambda: fit(Preempted(), **ranks)) == [143, 143]
    assert on_ranks(2, finish) == [0, 0]
    assert outputs(est.load(team, "run", Ranker())) == torch.load(tmp_path / "best-1")
