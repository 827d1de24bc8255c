"""Runs Evershard and the installed peers in turns, and prints the ratios: `make bench-peers`.

Each turn runs one case on one system, with new servers and no other system running. Every other round has its turns in
reverse order. A ratio is the median over the rounds, with its range.

Systems: r1 and r3 (Evershard with 1 and 3 replicas, default settings), openembedding, torch, baseline.
Cases: pull, step (pull, then push), step-bf16, step-cold, dense-pull, dense-push, load and load-cold.
Cold cases keep only a part of the table in memory. When both --systems and --cases are given, r1 and r3
run any case, including push and push-pull (one call).

A quick run: make bench-peers ARGS="--systems r3 --cases step --workers 1 --seconds 5 --no-restart"
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

import cli
import job_model
import monitor
import recording
import report
import system_evershard
import system_openembedding
import system_torch
import turns
from job_shape import Job
from runner import Result
from workload import LOAD_BATCH, Workload

import evershard as es

REPLICAS = {"r1": 1, "r3": 3}
PEERS = {"openembedding": system_openembedding, "torch": system_torch}
#: The default systems of each case, ordered so that the two sides of a ratio run close together.
TURNS = {
    "pull": ["r1", "openembedding", "r3"],
    "step-cold": ["r1"],
    "step": ["r1", "openembedding", "r3", "baseline"],
    "step-bf16": ["r3"],
    "push": [],
    "push-pull": [],
    "dense-pull": ["r1", "torch"],
    "dense-push": ["r1", "torch"],
    "load": ["r3", "baseline"],
    "load-cold": ["r3", "baseline"],
}


def plan(systems: list[str], cases: list[str]) -> list[tuple[str, str]]:
    """The (system, case) turns of one round. An empty list selects the defaults."""
    planned = []
    for case in cases or TURNS:
        extra = list(REPLICAS) if cases and (systems or not TURNS[case]) else []
        planned += [
            (name, case) for name in dict.fromkeys(TURNS[case] + extra) if not systems or name in systems
        ]
    return planned


def shard_counts(given: list[int | None], workload: Workload, system: str) -> list[int | None]:
    """Replaces None with the recommended number. A peer runs once, without one."""
    if system in PEERS:
        return [None]
    nodes = REPLICAS.get(system, 3)
    cores = max(len(os.sched_getaffinity(0)) // nodes, 1)
    job = Job(rows=workload.rows, tables=1, dim=workload.dim, shards=1, replicas=nodes, nodes=nodes, cores=cores)
    return list(dict.fromkeys(count or job_model.recommended_shards(job) for count in given))


def run_evershard(
    args: cli.Args, workload: Workload, nodes: int, shards: int, case: str, seconds: float
) -> Iterator[Result]:
    flags = shlex.split(args.server_args)
    if case.endswith("cold"):
        flags += system_evershard.budget_args(workload, args.memory_percent)
    with system_evershard.local(nodes, shards, args.durability, flags) as cluster:
        if case.startswith("load"):
            yield system_evershard.load(cluster, workload, args.load_batch)
            return
        if case.startswith("dense"):
            system_evershard.fill_dense(cluster)
        else:
            system_evershard.fill(cluster, workload)
        monitor.settle(cluster, args.settle_seconds)
        # A run inherits the backlog of the previous one. Only the last ends in a restart, which empties memory.
        for number, workers in enumerate(args.workers, 1):
            result = system_evershard.measure(cluster, workload, case, workers, seconds)
            if case.startswith("step") and number == len(args.workers) and not args.no_restart:
                result["restart_s"] = system_evershard.restart(cluster, workload)
            yield result


def run_baseline(args: cli.Args, shards: int, case: str) -> list[Result]:
    """Runs this script on the other build's package and server."""
    package, binary = args.baseline
    with tempfile.NamedTemporaryFile() as output:
        overrides = [
            "--systems=r3",
            f"--cases={case}",
            f"--shards={shards}",
            "--rounds=1",
            "--server-args=",
            f"--json={output.name}",
        ]
        environment = {**os.environ, "PYTHONPATH": package, "EVERSHARD_BIN": binary}
        subprocess.check_output([sys.executable, *sys.argv, *overrides], env=environment)
        return [json.loads(line) for line in output]


def run_turn(args: cli.Args, workload: Workload, system: str, case: str, shards: int | None) -> Iterator[Result]:
    seconds = args.seconds or (15 if case in ("pull", "dense-pull") else 60)
    if shards is None:
        for workers in args.workers:
            yield PEERS[system].measure(workload, case, workers, args.peer_seconds or seconds)
    elif system in REPLICAS:
        yield from run_evershard(args, workload, REPLICAS[system], shards, case, seconds)
    elif args.baseline:
        yield from run_baseline(args, shards, case)


def record(results: list[Result]) -> None:
    peer_rates = {one["round"]: one[report.RATE] for one in results if one["system"] == "openembedding"}
    for result in results:
        name = f"{result['system']} {result['case']}"
        for field, value in result.items():
            if isinstance(value, (int, float)):
                recording.add(f"{name} {field}", value / 2**20 if field.endswith("bytes") else value)
        if result["round"] in peer_rates and report.RATE in result:
            recording.add(f"{name} ratio", result[report.RATE] / peer_rates[result["round"]])


def parse_shards(text: str) -> list[int | None]:
    return [None if word == "recommended" else cli.count(word) for word in text.split(",")]


def options(add: cli.Add) -> None:
    add("--systems", type=cli.names([*REPLICAS, *PEERS, "baseline"]), default=[], help="comma-separated (default: all)")
    add("--cases", type=cli.names(list(TURNS)), default=[], help="comma-separated (default: those of the summary)")
    add("--workers", type=lambda text: list(map(cli.count, text.split(","))), default=[1, 4], help="default: 1,4")
    add("--seconds", type=float, help="length of a run (default: 60, or 15 if it only pulls)")
    add("--peer-seconds", type=float, help="another length for the peers, which have no background work")
    add("--rounds", type=cli.count, help="repeats of all turns (default: 2, or 1 if only one system runs)")
    add("--settle-seconds", type=cli.positive, default=120, help="longest wait for the flush of the loaded rows")
    add("--rows", type=cli.count, default=Workload.rows)
    add("--zipf", type=float, default=Workload.zipf, help="exponent; 0 draws ids uniformly")
    add("--memory-percent", type=cli.count, default=20, help="rows in memory in the cold cases (default: 20)")
    add("--load-batch", type=cli.count, default=LOAD_BATCH, help="rows per call in the load cases")
    add("--shards", type=parse_shards, default=[8], help="comma-separated, such as 8,recommended (default: 8)")
    add("--durability", choices=["fsync", "memory"], default="fsync")
    add("--server-args", default="", help="more server flags, as --server-args='--flag value'")
    add("--no-restart", action="store_true", help="skip the restart after the step cases")
    add("--baseline", nargs=2, metavar=("PACKAGE_DIR", "BINARY"), help="a build to compare R=3 steps and loads with")
    add("--json", type=Path, metavar="FILE", help="append one JSON line per run")


def run(args: cli.Args) -> None:
    if args.baseline and not Path(args.baseline[0], "evershard", "__init__.py").is_file():
        raise cli.UsageError(f"--baseline: {args.baseline[0]} does not contain an evershard package")
    if not plan(args.systems, args.cases):
        raise cli.UsageError("none of these systems runs any of these cases")
    workload, planned = Workload(rows=args.rows, zipf=args.zipf), plan(args.systems, args.cases)
    print(f"{workload}; {args.durability}")
    for name, peer in PEERS.items():
        if name in dict(planned) and not peer.installed():
            print(f"skipping {name}: {peer.INSTALL}")
            planned = [turn for turn in planned if turn[0] != name]
    sides = [(name, case, shards) for name, case in planned for shards in shard_counts(args.shards, workload, name)]
    results, status = [], 0
    for number, (system, case, shards) in turns.order(sides, args.rounds or min(len(dict(planned)), 2)):
        try:
            for measured in run_turn(args, workload, system, case, shards):
                labels = {"system": system, "case": case, "shards": shards, "round": number}
                results.append({**asdict(workload), **measured, **labels})
                print(report.describe(results[-1]))
                report.append_json(args.json, results[-1])
        except (es.EvershardError, OSError, RuntimeError, subprocess.CalledProcessError) as error:
            print(f"{system} {case} failed: {error}", file=sys.stderr)
            status = 1
    record(results)
    print(f"\n{report.summary(results, args.memory_percent)}")
    sys.exit(status)


if __name__ == "__main__":
    cli.main("peers", *sys.argv[1:])
