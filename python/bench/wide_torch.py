"""The cases of `make bench-wide` for `evershard.torch`."""

from __future__ import annotations

import copy
import importlib.util
import itertools
import json
import logging
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial

import torch
import wide_models
from wide_meter import RULE, Case, Cost, Pair, cost_of, looped, once, scratch
from wide_models import RUN, Ranker, batches_for, one_step_script, train, warm_cluster

import evershard.torch as est

WARM_STEPS = 8
#: A turn has at least this many steps and lookups, so that a run on resident rows takes a whole commit cycle.
STEPS_MIN = 40
LOOKUPS_MIN = 400


def starts(tables: int) -> Iterator[Pair]:
    plain = Ranker(tables)
    batches = batches_for(plain, 4, 1)

    def step_and_save() -> None:
        optimizer = torch.optim.Adagrad(plain.parameters())
        train(plain, optimizer, batches)
        torch.save(plain.state_dict(), folder / "model")
        torch.save(optimizer.state_dict(), folder / "optimizer")

    def load_model() -> None:
        plain.load_state_dict(torch.load(folder / "model"))

    def load_both() -> None:
        load_model()
        torch.optim.Adagrad(plain.parameters()).load_state_dict(torch.load(folder / "optimizer"))

    def new_run() -> Cost:
        with warm_cluster() as empty:
            return cost_of(partial(one_step_script, empty, Ranker(tables)), empty)

    with scratch() as folder:
        yield Pair("new run", new_run, "a step and torch.save", looped(step_and_save))
        with warm_cluster() as cluster:
            one_step_script(cluster, Ranker(tables))

            def on_new_model(action: Callable[[Ranker], object]) -> Cost:
                return cost_of(partial(action, Ranker(tables)), cluster)

            restart = partial(on_new_model, partial(one_step_script, cluster))
            yield Pair("restart", restart, "torch.load", looped(load_both))
            yield Pair(
                "est.load", partial(on_new_model, partial(est.load, cluster, RUN)), "torch.load", looped(load_model)
            )


def steps(tables: int) -> Iterator[Pair]:
    """Batches of 32, and no computation that could hide anything."""
    names = (f"model-{number}" for number in itertools.count())
    timed_steps = max(STEPS_MIN, LOOKUPS_MIN // tables)

    def step_cost(
        model: torch.nn.Module, optimizer: torch.optim.Optimizer, batches: Iterable[torch.Tensor], is_ours: bool = True
    ) -> Cost:
        rest = iter(batches)
        train(model, optimizer, itertools.islice(rest, WARM_STEPS))
        # The end of a run's loop commits.
        return cost_of(partial(train, model, optimizer, rest), cluster if is_ours else None).over(timed_steps)

    def build(has_bags: bool = False) -> tuple[Ranker, list[torch.Tensor]]:
        model = Ranker(tables, has_bags=has_bags)
        return model, batches_for(model, 32, WARM_STEPS + timed_steps)

    def in_pytorch(has_bags: bool = False) -> Cost:
        model, batches = build(has_bags)
        return step_cost(model, torch.optim.Adagrad(model.parameters()), batches, is_ours=False)

    def in_run(overlap: bool | None = None, has_bags: bool = False) -> Cost:
        model, batches = build(has_bags)
        with est.Run(cluster, next(names), model, RULE, local=torch.optim.Adagrad, overlap=overlap) as run:
            return step_cost(run.model, run.optimizer, run.batches(batches))

    def with_dense_layers() -> Cost:
        model, batches = build()
        with est.Run(cluster, next(names), model, RULE, dense=RULE, distributed=False) as run:
            return step_cost(run.model, run.optimizer, run.batches(batches))

    def converted() -> Cost:
        model, batches = build()
        est.convert(model, cluster, RULE, name=next(names))
        optimizer = est.Optimizer(model, local=torch.optim.Adagrad(model.parameters()))
        return step_cost(model, optimizer, est.pipeline(model, batches))

    with warm_cluster() as cluster:
        yield Pair("step", in_run, "PyTorch", in_pytorch)
        yield Pair("step without overlap", partial(in_run, overlap=False), "PyTorch", in_pytorch)
        yield Pair("step with bags", partial(in_run, has_bags=True), "PyTorch", partial(in_pytorch, has_bags=True))
        yield Pair("step with dense=", with_dense_layers, "PyTorch", in_pytorch)
        yield Pair("step of convert and pipeline", converted, "PyTorch", in_pytorch)


def first_requests(tables: int) -> Iterator[Pair]:
    def in_new_process(*words: object) -> Cost:
        command = [sys.executable, wide_models.__file__, *map(str, (tables, *words))]
        return Cost(*json.loads(subprocess.check_output(command, timeout=300)))

    with warm_cluster() as cluster, scratch() as folder:
        one_step_script(cluster, Ranker(tables))
        torch.save(Ranker(tables).state_dict(), folder / "model")
        ours = partial(in_new_process, cluster.endpoints[0], cluster.pid(1))
        yield Pair("first request", ours, "torch.load and a forward pass", partial(in_new_process, folder / "model"))


def evaluations(tables: int) -> Iterator[Pair]:
    @torch.no_grad()
    def evaluate(model: Ranker, batches: Iterator[torch.Tensor]) -> None:
        model(next(batches))

    with warm_cluster() as cluster:
        for has_bags, sizes in ((False, (1, 1024)), (True, (1024,))):
            build, name = partial(Ranker, tables, 2000, 32, has_bags), f"bags-{has_bags:d}"
            one_step_script(cluster, build(), name)
            plain, served = build().eval(), est.load(cluster, name, build())
            for samples in sizes:
                batches = itertools.cycle(batches_for(plain, samples, 8))
                label = f"evaluation of {samples}{' with bags' * has_bags}"
                ours = looped(partial(evaluate, served, batches), cluster)
                yield Pair(label, ours, "PyTorch", looped(partial(evaluate, plain, batches)))


def large_models(rows: int) -> Iterator[Pair]:
    """One table of dim 64."""
    plain = Ranker(1, rows, 64)
    with warm_cluster() as cluster, scratch() as folder:
        save, load = (
            once(lambda: torch.save(plain.state_dict(), folder / "model")),
            once(partial(torch.load, folder / "model")),
        )
        duplicate = once(partial(copy.deepcopy, plain))

        def convert() -> Cost:
            cost = cost_of(partial(est.convert, copy.deepcopy(plain), cluster, RULE, name="new"), cluster)
            cluster.drop_table("new.features.0")
            return cost

        yield Pair("convert", convert, "torch.save", save)
        model = est.convert(copy.deepcopy(plain), cluster, RULE)
        yield Pair("materialize", once(partial(est.materialize, model), cluster), "deepcopy", duplicate)
        saving = once(lambda: torch.save(model.state_dict(), folder / "converted"), cluster)
        yield Pair("torch.save of a state_dict", saving, "torch.save", save)
        loading = once(lambda: model.load_state_dict(torch.load(folder / "model")), cluster)
        yield Pair("load_state_dict", loading, "torch.load", load)
        cluster.drop_table("model.features.0")
        one_step_script(cluster, copy.deepcopy(plain))
        cluster.checkpoint(url := (folder / "saved").as_uri(), "one")

        def from_checkpoint() -> Cost:
            with torch.device("meta"):
                empty = Ranker(1, rows, 64)
            empty.head = copy.deepcopy(plain.head)
            return cost_of(partial(est.load, url, RUN, empty, checkpoint="one"))

        yield Pair("est.load of a checkpoint", from_checkpoint, "torch.load", load)


def trainers(count: int) -> Iterator[Pair]:
    """A whole fit of a model with three tables, by each framework that is installed."""
    names = (f"fit-{number}" for number in itertools.count())
    samples = torch.cat(batches_for(Ranker(3), 32, count))

    def with_lightning(is_ours: bool) -> None:
        import pytorch_lightning as pl

        class Module(pl.LightningModule):
            def __init__(self) -> None:
                super().__init__()
                self.model = Ranker(3)

            def training_step(self, ids: torch.Tensor) -> torch.Tensor:
                return self.model(ids).square().mean()

            def configure_optimizers(self) -> torch.optim.Optimizer:
                local = torch.optim.Adagrad(self.parameters(), lr=RULE.lr)
                return est.Optimizer(self, local=local) if is_ours else local

        logging.getLogger("pytorch_lightning").setLevel(logging.ERROR)
        trainer = pl.Trainer(accelerator="cpu", max_epochs=1, barebones=True)
        if is_ours:
            est.run_trainer(cluster, next(names), trainer, RULE)
        trainer.fit(Module(), torch.utils.data.DataLoader(samples, 32))  # type: ignore[arg-type]

    def with_transformers(is_ours: bool) -> None:
        import transformers

        class WithLoss(Ranker):
            def forward(self, ids: torch.Tensor) -> dict[str, torch.Tensor]:  # type: ignore[override]
                return {"loss": super().forward(ids).square().mean()}

        quiet = {"report_to": "none", "disable_tqdm": True, "save_strategy": "no", "logging_strategy": "no"}
        plan = {"num_train_epochs": 1, "per_device_train_batch_size": 32, "optim": "adagrad", "max_grad_norm": 0}
        with scratch() as folder:
            given = transformers.TrainingArguments(str(folder), use_cpu=True, **quiet, **plan)
            trainer = transformers.Trainer(WithLoss(3), given, train_dataset=[{"ids": one} for one in samples])
            trainer.remove_callback(transformers.PrinterCallback)
            if is_ours:
                est.run_trainer(cluster, next(names), trainer, RULE)
            trainer.train()

    with warm_cluster() as cluster:
        for library, fit in (("pytorch_lightning", with_lightning), ("transformers", with_transformers)):
            if importlib.util.find_spec(library) is None:
                print(f"skipping {library}, which is not installed")
                continue
            fit(True)
            ours, theirs = once(partial(fit, True), cluster), once(partial(fit, False))
            yield Pair(f"run_trainer, {library}", ours, "its plain Trainer", theirs)


CASES = {
    "start": Case(starts, (30, 300), "tables"),
    "step": Case(steps, (1, 10), "tables"),
    "first-request": Case(first_requests, (3, 30), "tables"),
    "evaluation": Case(evaluations, (3, 30), "tables"),
    "large-model": Case(large_models, (50_000, 500_000), "rows"),
    "trainers": Case(trainers, (10, 100), "steps"),
}
