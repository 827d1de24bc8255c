"""Step time of a click model with 26 tables, beside FBGEMM and TorchRec: `make bench-training`.

A sleep stands for the accelerator. The peers run in the worker's process and are neither replicated nor durable;
docs/internals/testing.md#benchmarks says how to install them. Evershard has three replicas with fsync.

In `speed`, `habits` and `shapes`, the sides run in alternating turns. A ratio is the median over them, with its range.

`--device` puts the converted model on a real accelerator. The ids stay on the host, and the peers on the CPU.

`speed` runs the `--cases`. Those named `run` use `est.Run`: with its defaults, or else stepwise without overlap, with
it, or one step stale. With `-state` they also keep `--state-mb` of unmirrored state. Those named `usual` have Adam,
small dense layers, a scheduler and clipping. In `new-ids`, a fifth of each batch's ids have no row yet. `known-ids` has
the same batches, but their rows exist, so the difference is the cost of new rows. The others use the lower layer.

`habits` compares tiny steps with those of plain PyTorch, less the sleep, as a loop gains a scheduler and clipping.

`resume` compares the step of a BSP job with and without `est.resume` of 10 MB, in alternating runs.

`shapes` trains two other models, whose steps move many rows: long sequences (`hstu`) and hashed n-grams (`ngram`).

`ranks` measures the CPU time of one DDP rank for 2 and 8 ranks, beside TorchRec. `--auc` instead
trains the demo's model in a BSP job, exactly and with a staleness of 1.
"""

from __future__ import annotations

import importlib
import importlib.util
import os
import time
import uuid
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import cli
import habits
import large_steps
import monitor
import numpy as np
import ranks
import recording
import report
import system_evershard as system
import torch
import torch.distributed as dist
import turns
import usage
from torch import nn
from workload import Workload

import evershard as es
import evershard.torch as est
from evershard.demo import data, worker
from evershard.demo import model as demo

#: Tables from a few rows to half a million, as in click logs.
SIZES = [*np.geomspace(3, 300_000, 21).astype(int).tolist(), *[500_000] * 5]
DIM, BATCH, RATE = 32, 2048, 0.05
WARM_UP = 10
#: The steps of `resume` and `habits` are divided into this many runs on each side.
TURNS = 4
#: The variable with all batches. Unless it is `harmless`, a stepwise run compares them in each step.
PREPARED = ["loader"]


class Loop(NamedTuple):
    is_bsp: bool
    #: None without a pipeline.
    staleness: int | None


LOOPS = {
    "plain": Loop(False, None),
    "exact": Loop(False, 0),
    "exact-bsp": Loop(True, 0),
    "stale": Loop(False, 1),
    "stale-bsp": Loop(True, 1),
}
RUNS = [f"run{mode}{state}" for mode in ("-default", "", "-overlap", "-stale") for state in ("", "-state")]
USUAL = ["usual-default", "usual", "usual-overlap"]
GROWING = ["new-ids", "known-ids"]
SPEED_CASES = ["fbgemm", "torchrec", *USUAL, *RUNS, *GROWING, *LOOPS]
#: A model, its batches, and the calls after each backward pass.
Training = tuple[Any, Iterable[torch.Tensor], list[Any]]


class Times(NamedTuple):
    """Milliseconds per step."""

    step: float
    thread_cpu: float
    worker_cpu: float
    server_cpu: float
    #: The calls of `wait_for_commit` in all timed steps.
    waits: float
    #: The step without the last one, which waits for the commit at the loop's end.
    early_step: float


class Model(nn.Module):
    def __init__(self, layers: int = 10) -> None:
        super().__init__()
        self.tables = nn.ModuleList(nn.Embedding(size, DIM) for size in SIZES)
        # 10.5 MB for `est.resume` to keep. The sleep stands for their work.
        self.layers = nn.ModuleList(nn.Linear(512, 512) for _ in range(layers))

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return torch.cat([table(column) for table, column in zip(self.tables, ids.T)], 1)


class UsualModel(Model):
    def __init__(self) -> None:
        super().__init__(layers=0)
        self.head = habits.small_layers()

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return self.head(super().forward(ids).view(len(ids), -1, habits.DIM).sum(1))


def converted(cluster: Any, args: cli.Args) -> nn.Module:
    return est.convert(Model(), cluster, es.Adagrad(lr=RATE)).to(args.device)


def batches(count: int) -> list[torch.Tensor]:
    """Drawn in advance, so that the loader costs neither side any CPU."""
    streams = [Workload(rows=size, batch=BATCH).ids() for size in SIZES]
    return [torch.from_numpy(np.stack([next(ids) for ids in streams], 1)) for _ in range(count)]


def fused_kernel() -> Callable[[torch.Tensor], torch.Tensor]:
    ops = importlib.import_module("fbgemm_gpu.split_table_batched_embeddings_ops_training")
    tables = [(size, DIM, ops.EmbeddingLocation.HOST, ops.ComputeDevice.CPU) for size in SIZES]
    rule = ops.OptimType.EXACT_ADAGRAD
    kernel = ops.SplitTableBatchedEmbeddingBagsCodegen(tables, optimizer=rule, learning_rate=RATE)
    offsets = torch.arange(len(SIZES) * BATCH + 1)
    return lambda ids: kernel(ids.T.flatten(), offsets[: ids.numel() + 1])


def stepping(model: Any, loader: Iterable[torch.Tensor], endings: list[Any], args: cli.Args) -> Iterator[None]:
    """Trains, and yields before each step, once its batch has arrived."""
    for ids in loader:
        yield
        rows = model(ids)
        time.sleep(args.accelerator_ms / 1e3)
        rows.mean(1).square().mean().backward()
        for ending in endings:
            ending()


def measure(
    model: Any, loader: Iterable[torch.Tensor], endings: list[Any], servers: list[int], args: cli.Args
) -> Times:
    """The time runs from the end of the warm-up until the last step is applied."""

    def now() -> np.ndarray:
        return np.array([time.perf_counter(), time.thread_time(), time.process_time(), usage.cpu_seconds(servers)])

    for step, _ in enumerate(stepping(model, loader, endings, args)):
        last_began = time.perf_counter()
        if step == WARM_UP:
            est.timings(reset=True)
            start = now()
    times = (now() - start) * 1e3 / (step + 1 - WARM_UP)
    waits = est.timings().get("wait_for_commit", {}).get("calls", 0)
    early_step = (last_began - start[0]) * 1e3 / max(step - WARM_UP, 1)
    return Times._make([*times, waits, early_step])


def train(model: Any, cluster: Any, loop: Loop, loader: Any, args: cli.Args, resumes: bool = False) -> Times:
    with ExitStack() as stack:
        member = stack.enter_context(cluster.job(uuid.uuid4().hex, 1).worker(0)) if loop.is_bsp else None
        optimizer = est.Optimizer(model, member)
        if member is not None and resumes:
            est.resume(member, model, optimizer)
        if loop.staleness is not None:
            loader = est.pipeline(model, loader, staleness=loop.staleness)
        endings = [optimizer.step, optimizer.zero_grad, *([member.tick] if member else [])]
        return measure(model, loader, endings, monitor.pids(cluster), args)


def torchrec_step(loader: list[torch.Tensor], args: cli.Args) -> Times:
    """`DistributedModelParallel` on one rank."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        tables, inputs = ranks.torchrec_tables(SIZES, loader)
        model = ranks.shard(tables)
        return measure(lambda features: model(features).values(), inputs, [], [], args)
    finally:
        dist.destroy_process_group()


def overlap_of(case: str) -> bool | None:
    return None if "default" in case else "overlap" in case


def new_run(case: str, cluster: es.Cluster, model: nn.Module, rule: es.Adagrad | es.Adam, args: cli.Args) -> est.Run:
    return est.Run(
        cluster,
        case,
        model,
        rule,
        local=torch.optim.Adam if case in USUAL else None,
        device=args.device,
        overlap=overlap_of(case),
        mirror=False if "state" in case else None,
        harmless=[] if "default" in case else PREPARED,
    )


@contextmanager
def plain_run(case: str, cluster: Any, loader: list[torch.Tensor], args: cli.Args) -> Iterator[Training]:
    model, rule = Model(layers=0), es.Adagrad(lr=RATE)
    model.register_buffer("state", torch.rand(args.state_mb * 250_000 if "state" in case else 1))

    def change_state() -> None:
        """The sleep stands for the update of the other values."""
        model.get_buffer("state")[:1].add_(1)

    with new_run(case, cluster, model, rule, args) as job:
        endings = [job.optimizer.step, job.optimizer.zero_grad, change_state]
        yield job.model, job.batches(loader, staleness=int("stale" in case)), endings


@contextmanager
def usual_run(case: str, cluster: Any, loader: list[torch.Tensor], args: cli.Args) -> Iterator[Training]:
    with new_run(case, cluster, UsualModel(), es.Adam(), args) as job:
        endings = habits.endings("usual", job.model, job.optimizer)
        yield job.model, job.batches(loader), endings


def with_new_ids(loader: list[torch.Tensor]) -> list[torch.Tensor]:
    """Every fifth sample gets ids that no other sample has."""
    changed = torch.stack(loader)
    samples = changed[:, ::5]
    samples[:] = torch.tensor(SIZES) + torch.arange(samples[..., 0].numel()).view(len(loader), -1, 1)
    return list(changed)


@contextmanager
def growing_run(case: str, cluster: es.Cluster, loader: list[torch.Tensor], args: cli.Args) -> Iterator[Training]:
    """The servers generate each row at its first pull, and store it at its first push."""
    model, rule, own = Model(layers=0), es.Adagrad(lr=RATE), with_new_ids(loader)
    with est.Run(cluster, case, model, rule, device=args.device, convert={"unbounded": True}) as job:
        known = torch.cat(own if case == "known-ids" else loader)
        for module, column in zip(model.tables, known.T):
            ids = column.unique()
            cluster.table(module.table.name).assign(ids, torch.randn(len(ids), DIM))
        yield job.model, job.batches(own), [job.optimizer.step, job.optimizer.zero_grad]


def started(case: str, cluster: Any, loader: list[torch.Tensor], args: cli.Args) -> AbstractContextManager[Training]:
    """The `est.Run` of a case in `RUNS`, `GROWING` or `USUAL`."""
    begin = plain_run if case in RUNS else growing_run if case in GROWING else usual_run
    return begin(case, cluster, loader, args)


def speed_of(case: str, loader: list[torch.Tensor], args: cli.Args) -> Times:
    if case == "fbgemm":
        return measure(fused_kernel(), loader, [], [], args)
    if case == "torchrec":
        return torchrec_step(loader, args)
    with system.local(3) as cluster:
        if case in (*RUNS, *GROWING, *USUAL):
            with started(case, cluster, loader, args) as training:
                return measure(*training, monitor.pids(cluster), args)
        return train(converted(cluster, args), cluster, LOOPS[case], loader, args)


def over_peer(own: list[Times], peer: list[Times]) -> list[str]:
    """The ratios of speed and of the training thread's CPU."""
    return [
        turns.ratio([run.step for run in peer], [run.step for run in own]),
        turns.ratio([run.thread_cpu for run in own], [run.thread_cpu for run in peer]),
    ]


def speed(args: cli.Args) -> None:
    loader, measured, rows = batches(WARM_UP + args.steps), dict[str, list[Times]](), []
    packages = {"fbgemm": ["fbgemm_gpu"], "torchrec": ["fbgemm_gpu", "torchrec"]}
    for case in args.cases:
        if all(map(importlib.util.find_spec, packages.get(case, []))):
            measured[case] = []
        else:
            print(f"skipping {case}: {report.INSTALL_PEERS}")
    for _, case in turns.order(list(measured), args.turns):
        measured[case].append(speed_of(case, loader, args))
        print(f"{case}: {measured[case][-1].step:.1f} ms")
    found = {case: Times._make(np.median(runs, axis=0)) for case, runs in measured.items()}
    peer = measured.get("fbgemm")
    for case, runs in measured.items():
        for field in Times._fields:
            recording.add(f"tables {case} {field}", *(getattr(run, field) for run in runs))
        recording.add_ratios(f"tables {case} ratio", (run.step for run in runs), (run.step for run in peer or ()))
    for case, run in found.items():
        bare = found.get(case.removesuffix("-state")) if "state" in case else None
        has_overlap = overlap_of(case) is not False or case in GROWING
        row = [case, *(f"{one:.1f}" if one else "" for one in run[:4])]
        row.append(f"{args.accelerator_ms / run.step:.2f}")
        # The peers have Adagrad, no dense layers and fixed ids.
        row += over_peer(measured[case], peer) if peer and case not in (*USUAL, *GROWING, "fbgemm") else ["", ""]
        rows.append([*row, f"{run.step / bare.step:.2f}" if bare else "", f"{run.waits:g}" * has_overlap])
    times = ["step ms", "thread CPU ms", "worker CPU ms", "server CPU ms", "accelerator's share"]
    print(report.table(["case", *times, "speed ratio", "thread ratio", "step over stateless", "wait_for_commit"], rows))


def resume(args: cli.Args) -> None:
    loader, rows = batches(WARM_UP + -(-args.steps // TURNS)), []
    with system.local(3) as cluster:
        model = converted(cluster, args)
        for case, loop in LOOPS.items():
            if loop.is_bsp:
                sides = turns.alternate(partial(train, model, cluster, loop, loader, args), [False, True], TURNS)
                steps = [np.mean([times.step for times in side]) for side in sides]
                rows.append([case, *(f"{one:.1f}" for one in steps), f"{steps[1] / steps[0]:.2f}"])
    print(report.table(["case", "step ms", "with resume", "ratio"], rows))


def accuracy(epochs: int, seeds: int) -> None:
    """One BSP worker with local layers takes the batches of four ranks."""
    data.ensure_wheel()
    ratings, test = data.load()
    for staleness in (0, 1):
        with system.local(1, 1, "memory") as cluster:
            scores = []
            for seed in range(seeds):
                torch.manual_seed(seed)
                name = f"staleness-{staleness}-{seed}"
                model = demo.Recommender(demo.create_tables(cluster, name, seed=seed), name, seed=seed, local=True)
                shares = (at for epoch in range(epochs) for at in worker.batches(len(ratings), 512, 0, 1, epoch, seed))
                loader = list(map(ratings.take, shares))
                with cluster.job(name, 1).worker(0) as member:
                    local = torch.optim.Adagrad(model.layers.parameters(), lr=demo.DENSE_LR)
                    optimizer = est.Optimizer(model, member, local=local)
                    for batch in est.pipeline(model, loader, inputs=demo.inputs_of, staleness=staleness):
                        demo.train_step(model, batch, optimizer.step)
                        optimizer.zero_grad()
                        member.tick()
                    scores.append(data.auc(test.label, demo.predict(model, test)))
            print(f"staleness {staleness}: test AUC {np.mean(scores):.4f}, by seed {np.round(scores, 4).tolist()}")


def options(add: cli.Add) -> None:
    add("--accelerator-ms", type=float, default=50, help="length of the sleep in each step")
    add("--device", default="cpu", help="of the model in `speed` and `resume`, such as cuda")
    add("--steps", type=cli.count, help="timed steps of each case (default: 200; 100 for `ranks`, 12 for `shapes`)")
    add("--turns", type=cli.count, default=2, help="runs of each case in `speed` and `shapes` (default: 2)")
    add("--only", choices=["speed", "habits", "resume", "shapes", "ranks"], help="run one of the parts")
    add("--cases", nargs="+", choices=SPEED_CASES, metavar="CASE", help=f"run only these: {', '.join(SPEED_CASES)}")
    add("--state-mb", type=cli.count, default=120, help="local state of the cases that end in -state")
    add("--scale", type=cli.positive, default=1.0, help="multiplies the batches and sleeps of `shapes`")
    add("--auc", type=int, metavar="EPOCHS", help="measure accuracy after this many epochs")
    add("--seeds", type=cli.count, default=3, help="runs of --auc for each staleness")


def run(args: cli.Args) -> None:
    if args.cases and (args.auc or args.only not in (None, "speed")):
        raise cli.UsageError("--cases selects from `speed`: remove --only and --auc")
    args.only, args.cases = "speed" if args.cases else args.only, args.cases or SPEED_CASES
    print(f"PyTorch {torch.__version__}")
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "Adam with these options updates only the rows of each batch")
    shape_steps, rank_steps, args.steps = args.steps or 12, args.steps or 100, args.steps or 200
    if args.auc:
        accuracy(args.auc, args.seeds)
        return
    for case in (speed, resume):
        if args.only in (None, case.__name__):
            case(args)
    if args.only == "habits" or (args.only is None and args.device == "cpu"):
        habits.run(-(-args.steps // TURNS), TURNS)
    if args.only == "shapes" or (args.only is None and args.device == "cpu"):
        large_steps.run(args.scale, shape_steps, args.turns)
    if args.only == "ranks" or (args.only is None and args.device == "cpu"):
        ranks.run(SIZES, rank_steps)
