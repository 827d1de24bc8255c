"""Runs of Lightning, transformers and accelerate resume to the result of an undisturbed plain run.

The tests run this file as the training script that is killed.
"""

import os
import signal
import subprocess
import sys
from pathlib import Path

import forks
import pytest
import torch
from torch_models import ADAGRAD, ROWS, Net, adagrad, assert_same, batch

import evershard as es
import evershard.torch as est

SIZES = {"small": 1 << 20, "large": 0}


class Setup:
    """What differs between a plain run, a converted one and one that is killed."""

    def __init__(self, directory, cluster=None, size="small", kill_at=None):
        self.directory, self.cluster, self.size, self.kill_at = Path(directory), cluster, size, kill_at

    def prepare(self, model):
        if self.cluster is not None:
            est.convert(model, self.cluster, ADAGRAD, if_exists="resume", max_pull_bytes=SIZES[self.size])
            self.checkpoints = est.include_tables(model, self.directory / "tables", prune_with=self.directory)
        return model

    def optimizer(self, model):
        return adagrad(model) if self.cluster is None else est.Optimizer(model, local=adagrad(model))

    def after_step(self, step):
        if step == self.kill_at:
            os.kill(os.getpid(), signal.SIGKILL)


def lightning_parts(setup):
    import pytorch_lightning as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.lr = Net(), 0.1

        def training_step(self, ids, _):
            setup.after_step(self.global_step)
            return self.net(ids)

        def configure_optimizers(self):
            optimizer = setup.optimizer(self)
            return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.8)]

    torch.manual_seed(0)
    trainer = pl.Trainer(
        accelerator="cpu",
        max_epochs=5,
        gradient_clip_val=0.5,
        accumulate_grad_batches=2,
        logger=False,
        enable_progress_bar=False,
        default_root_dir=setup.directory,
    )
    loader = torch.utils.data.DataLoader([batch(step) for step in range(8)], batch_size=None)
    return trainer, setup.prepare(Module()), loader


def lightning(setup):
    trainer, model, loader = lightning_parts(setup)
    trainer.fit(model, loader, ckpt_path=max(setup.directory.glob("checkpoints/*.ckpt"), default=None))
    return model


def transformers(setup, **options):
    import transformers

    class Killer(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            setup.after_step(state.global_step)

    torch.manual_seed(0)
    config = transformers.BertConfig(
        vocab_size=ROWS, hidden_size=8, num_hidden_layers=1, num_attention_heads=1, intermediate_size=8
    )
    config.initializer_range, config.max_position_embeddings = 0.5, 8
    model = setup.prepare(transformers.BertForSequenceClassification(config))
    samples = [{"input_ids": ids, "labels": ids[0] % 2} for step in range(6) for ids in batch(step)]
    arguments = transformers.TrainingArguments(
        setup.directory,
        max_steps=20,
        save_steps=4,
        save_total_limit=1,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        **options,
    )
    trainer = transformers.Trainer(
        model, arguments, None, samples, samples[:8], optimizers=(setup.optimizer(model), None), callbacks=[Killer()]
    )
    trainer.train(resume_from_checkpoint=any(setup.directory.glob("checkpoint-*")))
    model.best = trainer.state.best_global_step
    return model


def accelerate(setup):
    from accelerate import Accelerator

    torch.manual_seed(0)
    accelerator, model, saved = Accelerator(cpu=True), setup.prepare(Net()), setup.directory / "state"
    model, optimizer = accelerator.prepare(model, setup.optimizer(model))
    first = 0
    if saved.exists():
        accelerator.load_state(saved)
        first = 8
    for step in range(first, 20):
        setup.after_step(step)
        accelerator.backward(model(batch(step)))
        accelerator.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()
        if step == 7:
            accelerator.save_state(saved)
    return model


@pytest.fixture
def cluster(binary):
    with es.local(1, 2, durability="memory") as cluster:
        yield cluster


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("train", [lightning, transformers, accelerate])
def test_a_killed_run_resumes(cluster, tmp_path, train, size):
    directory = tmp_path / "ours"
    command = [sys.executable, __file__, train.__name__, cluster.endpoints[0], directory, size]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False, env=environment)
    assert done.returncode == -signal.SIGKILL, done.stderr
    setup = Setup(directory, cluster, size)
    assert_same(train(setup), train(Setup(tmp_path / "plain")))
    # accelerate, which the Trainer uses too, takes states at each start that it never saves.
    setup.checkpoints.prune(unsaved=train is not lightning)
    files = [path for pattern in ("checkpoints/*.ckpt", "checkpoint-*", "state") for path in directory.glob(pattern)]
    assert len(cluster.checkpoints(setup.checkpoints.url)) == len(files)


@pytest.mark.parametrize("size", SIZES)
def test_the_best_checkpoint_comes_back(cluster, tmp_path, size):
    options = {"eval_strategy": "steps", "eval_steps": 4, "load_best_model_at_end": True}
    # The highest loss counts as the best, so that the best checkpoint is an early one.
    options.update(metric_for_best_model="loss", greater_is_better=True)
    ours = transformers(Setup(tmp_path / "ours", cluster, size), **options)
    assert ours.best < 20
    assert_same(ours, transformers(Setup(tmp_path / "plain"), **options))


@pytest.mark.parametrize("size", SIZES)
def test_the_rate_finder_leaves_no_trace(cluster, tmp_path, size):
    from pytorch_lightning.tuner import Tuner

    models = []
    for setup in (Setup(tmp_path / "ours", cluster, size), Setup(tmp_path / "plain")):
        trainer, model, loader = lightning_parts(setup)
        Tuner(trainer).lr_find(model, loader, num_training=12, max_lr=5, early_stop_threshold=None, update_attr=False)
        trainer.fit(model, loader)
        models.append(model)
    assert_same(*models)


@pytest.mark.parametrize("has_own_optimizer", [False, True])
def test_the_trainer_of_transformers_refuses_a_run(cluster, tmp_path, has_own_optimizer):
    import transformers

    class Model(Net):
        def forward(self, ids, labels):
            return (super().forward(ids),)

    samples = [{"ids": ids, "labels": 0} for ids in batch(0)]
    arguments = transformers.TrainingArguments(tmp_path, max_steps=3, use_cpu=True, report_to=[], disable_tqdm=True)
    run = est.Run(cluster, "run", Model(), ADAGRAD, local=torch.optim.Adam, directory=tmp_path)
    optimizers = (None if has_own_optimizer else run.optimizer, None)
    trainer = transformers.Trainer(run.model, arguments, None, samples, optimizers=optimizers)
    with pytest.raises(RuntimeError, match="run_trainer"), run:
        trainer.train()
    assert [worker["clock"] for worker in cluster.job("run", 1).describe()["workers"]] == [0]


def accelerate_loop(endpoint, directory, name, seedable, kill_at):
    """The main function of each of two ranks. It saves the weights and notes the samples of each step."""
    from accelerate import Accelerator, DataLoaderConfiguration

    accelerator = Accelerator(cpu=True, dataloader_config=DataLoaderConfiguration(use_seedable_sampler=seedable == "1"))
    torch.manual_seed(0)
    model, ids = Net(), torch.cat([batch(step) for step in range(4)])
    model.head = torch.nn.Sequential(torch.nn.Dropout(0.2), model.head)
    loader = accelerator.prepare(torch.utils.data.DataLoader(range(len(ids)), 4, shuffle=True))
    # A seedable sampler has taken the common seed by now.
    torch.manual_seed(accelerator.process_index)
    options = {"local": torch.optim.Adam, "overlap": True, "directory": directory}
    with est.Run(es.connect(endpoint), name, model, ADAGRAD, **options) as run:
        trained = run.state.setdefault("trained", [])
        for _ in run.epochs(3):
            for indices in run.batches(loader):
                accelerator.backward(run.model(ids[indices]))
                run.optimizer.step()
                run.optimizer.zero_grad()
                trained += indices.tolist()
                if run.step == int(kill_at):
                    accelerator.wait_for_everyone()
                    os.kill(os.getpid(), signal.SIGKILL)
        torch.save((trained, run.materialize().state_dict()), f"{directory}/{name}-{run.rank}")


@pytest.mark.parametrize("seedable", "01")
def test_the_loop_of_accelerate_resumes_exactly_on_two_ranks(cluster, tmp_path, seedable):
    def start(name, kill_at):
        shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(sys.modules["evershard.local"].free_ports(1))}
        shared.update(WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", GLOO_SOCKET_IFNAME="lo")
        command = [__file__, "accelerate_loop", cluster.endpoints[0], tmp_path, name, seedable, kill_at]
        done = forks.run_together(command, [{**shared, "RANK": rank, "LOCAL_RANK": rank} for rank in "01"])
        assert min(one.returncode for one in done) == (-signal.SIGKILL if kill_at else 0), done
        assert not any("Warning: " in line and "evershard" in line for one in done for line in one.stderr.split("\n"))

    start("whole", 0)
    # An epoch has four steps.
    for kill_at in (3, 5, 8, 10, 0):
        start("killed", kill_at)
    ours, expected = ([torch.load(tmp_path / f"{name}-{rank}") for rank in "01"] for name in ("killed", "whole"))
    torch.testing.assert_close(ours, expected, rtol=0, atol=0)
    epochs = [expected[0][0][at : at + 16] + expected[1][0][at : at + 16] for at in (0, 16, 32)]
    assert all(sorted(one) == list(range(32)) for one in epochs) and len(set(map(tuple, epochs))) == 3


def test_mixed_precision_and_save_pretrained_give_independent_models(cluster, tmp_path):
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState
    from transformers import BertForSequenceClassification

    transformers(Setup(tmp_path / "plain"))
    model, plain = (BertForSequenceClassification.from_pretrained(tmp_path / "plain/checkpoint-20") for _ in range(2))
    est.convert(model, cluster, ADAGRAD)
    model.save_pretrained(tmp_path / "saved")
    assert_same(BertForSequenceClassification.from_pretrained(tmp_path / "saved"), plain)
    AcceleratorState._reset_state(True)
    try:
        model, plain = Accelerator(cpu=True, mixed_precision="bf16").prepare(model, plain)
        copied = est.materialize(model)
        cluster.close()
        torch.testing.assert_close(copied(batch(0)).logits, plain(batch(0)).logits)
    finally:
        AcceleratorState._reset_state(True)


if __name__ == "__main__" and sys.argv[1] == "accelerate_loop":
    accelerate_loop(*sys.argv[2:])
elif __name__ == "__main__":
    globals()[sys.argv[1]](Setup(sys.argv[3], es.connect(sys.argv[2]), sys.argv[4], kill_at=10))
