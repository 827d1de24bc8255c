"""`make demo`: train a recommender on a replicated cluster, kill its leaders and a rank, and prove that nothing was lost.

Starts three servers with eight shards and trains MovieLens 100k on them with four DDP ranks, twice. In the first run the node
that leads the most shards is killed with SIGKILL, three times. So is one rank, after which `est.restart_here` restarts all
ranks and `est.Run` brings back their dense layers. The second run takes the same steps undisturbed. Then it compares the two
models bit by bit, the audit table with what was acknowledged, and all replicas with each other, and writes `report.json` and
`report.png` to the `--out` directory.

DDP needs `--staleness 0`, the default. With another staleness the workers are independent, the dense layers are on the servers,
and no worker is killed.

Exit code 0 only when at least the wanted leaders and ranks were killed, no acknowledged push was lost or doubled, all replicas
are bit-identical, the test AUC is at least 0.76, and, with a staleness of 0, both models have the same bits.

With `--endpoints` it trains on an existing cluster, slowly enough for an operator to kill a node meanwhile. It then does not
compare the replicas, because that reads every row of every table.

Not here: everything else is in the files beside this one.
"""

from __future__ import annotations

import argparse
import pathlib
import secrets
import shutil
import sys
import tempfile
import threading
import time
import urllib.parse
from typing import Any

import torch

import evershard as es

from evershard.demo import data, display, kills, worker
from evershard.demo import report as reports
from evershard.demo.outages import Watcher
from evershard.demo.soak import forget
from evershard.demo.training import READY_SECONDS, Training
from evershard.local import find_binary

NODES, SHARDS, WORKERS = 3, 8, 4
RUNS = ("kills", "undisturbed")


def main() -> int:
    """Runs the demo; gives the exit code."""
    parser = argparse.ArgumentParser(prog="python -m evershard.demo", description=__doc__.splitlines()[0])
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--batch", type=int, default=128, help="ratings of one worker's step")
    parser.add_argument(
        "--staleness",
        type=staleness,
        default=0,
        metavar="N|any",
        help="steps that a worker may be ahead of the slowest: 0 (default) trains with DDP, any: nobody waits",
    )
    parser.add_argument("--encoding", choices=["f32", "bf16", "f16", "int8"], default="f32", help="how gradients travel to the servers")
    parser.add_argument(
        "--endpoints",
        metavar="URLS",
        help="train on this cluster while you kill a node; credentials come from EVERSHARD_TLS_CA and EVERSHARD_TOKEN_FILE",
    )
    parser.add_argument("--kills", type=int, help="server kills to train through (default: 3, or 1 with --endpoints)")
    parser.add_argument(
        "--rank-kills",
        type=int,
        help="DDP ranks to kill; needs --staleness 0 and no --endpoints (default: 1 then, unless --kills is 0)",
    )
    parser.add_argument(
        "--seconds", type=float, default=60, help="with --endpoints, the time that you have for the kills (default: 60)"
    )
    parser.add_argument("--skip-undisturbed", action="store_true", help="only the run with kills")
    parser.add_argument("--durability", choices=["fsync", "memory"], default="fsync")
    parser.add_argument(
        "--out",
        type=pathlib.Path,
        default="evershard-demo",
        metavar="DIR",
        help="directory for report.json, report.png and cluster/, which each run replaces (default: %(default)s)",
    )
    options = parser.parse_args()
    out = options.out.resolve()
    directory = out / "cluster"
    if options.kills is None:
        options.kills = 3 if options.endpoints is None else 1
    can_kill_ranks = options.staleness == 0 and options.endpoints is None
    if options.rank_kills is None:
        options.rank_kills = int(can_kill_ranks and options.kills > 0)
    if options.rank_kills < 0 or (options.rank_kills and not can_kill_ranks):
        parser.error("--rank-kills must be at least 0, and above 0 it needs --staleness 0 and no --endpoints")
    if options.endpoints is None and any(directory.glob("*")) and not (directory / "dev.log").exists():
        parser.error(f"{directory} is not from an earlier demo; choose another --out")

    torch.set_num_threads(1)
    began = time.monotonic()
    # A run that breaks off must not leave the report of an earlier one.
    for old in ("report.json", "report.png"):
        (out / old).unlink(missing_ok=True)
    data.ensure_wheel()
    if options.staleness == 0 and not 0 < options.batch <= (most := len(data.load()[0]) // WORKERS):
        parser.error(f"--batch must be from 1 to {most}, so that each of the {WORKERS} ranks gets a batch")
    out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="evershard-demo-") as scratch:
        if options.endpoints is None:
            result = on_local_cluster(directory, pathlib.Path(scratch), options)
        else:
            result = on_existing_cluster(pathlib.Path(scratch), options)
    if result is None:
        return 1
    result["seconds"] = round(time.monotonic() - began, 1)
    result["problems"] = reports.verdict(result)
    reports.write_json(result, out / "report.json")
    reports.write_picture(result, out / "report.png")
    print(reports.text(result))
    print(f"\n  {out / 'report.json'}\n  {out / 'report.png'}\n", flush=True)
    return 1 if result["problems"] else 0


def staleness(text: str) -> int | None:
    """`any` is None."""
    return None if text == "any" else int(text)


def on_local_cluster(directory: pathlib.Path, scratch: pathlib.Path, options: argparse.Namespace) -> dict[str, Any] | None:
    """Starts servers in `directory` and runs the demo on them."""
    shutil.rmtree(directory, ignore_errors=True)
    print(f"Starting {NODES} servers with {SHARDS} shards in {directory} ({options.durability})", flush=True)
    with es.local(NODES, SHARDS, str(directory), durability=options.durability) as cluster:
        print(f"Dashboard: {cluster.dashboard}", flush=True)
        return demo(cluster, RUNS, scratch, options)


def on_existing_cluster(scratch: pathlib.Path, options: argparse.Namespace) -> dict[str, Any] | None:
    """Runs the demo under new names, and then removes its tables and jobs if the credentials allow that."""
    prefix = f"demo-{secrets.token_hex(3)}"
    names = tuple(f"{prefix}-{run}" for run in RUNS)
    try:
        with es.connect(options.endpoints, timeout=worker.TIMEOUT_S) as cluster:
            print(f"Dashboard: {dashboard(options.endpoints)}", flush=True)
            result = demo(cluster, names, scratch, options)
    except (es.EvershardError, RuntimeError) as error:
        print(f"demo: {error}", file=sys.stderr)
        return None
    for name in names:
        try:
            forget(name, options.endpoints)
        except (es.AccessDenied, es.Unavailable) as error:
            print(f"The tables {name}.* remain on the cluster: {error}", flush=True)
    return result


def find_ctl() -> pathlib.Path:
    return pathlib.Path(find_binary()).with_name("evershardctl")


def dashboard(endpoints: str) -> str:
    """The first live node's HTTP port, on its advertised host: the port itself may be bound to 0.0.0.0."""
    nodes = kills.ctl_json(find_ctl(), endpoints, "status", "--no-digest")["nodes"]
    node = next(node for node in nodes if node["http"])
    url = urllib.parse.urlsplit(node["address"])
    return f"{url.scheme}://{url.netloc.removesuffix(f':{url.port}')}:{node['http'].rpartition(':')[2]}/"


def demo(cluster: es.Cluster, names: tuple[str, ...], scratch: pathlib.Path, options) -> dict[str, Any] | None:
    """Both runs and the checks after them; None when a run broke off (said on stderr)."""
    ctl, is_local, routing = find_ctl(), options.endpoints is None, cluster.routing()
    screen = display.Display(cluster, [node["id"] for node in routing["nodes"]])
    title = f"Training while leaders{' and ranks' if options.rank_kills else ''} are killed"
    training, killer = train(names[0], title, cluster, ctl, screen, scratch, options, options.kills, options.rank_kills)
    if training is None:
        return None
    calm = None
    if not options.skip_undisturbed:
        steps = training.steps_by_rank()
        undisturbed, _ = train(
            names[1], "The same steps, undisturbed", cluster, ctl, screen, scratch, options, 0, 0, steps
        )
        if undisturbed is None:
            return None
        calm = {**undisturbed.summary(), "audit": undisturbed.audit(), "bits": undisturbed.bits()}
        undisturbed.close()
    print("Checking the results", flush=True)
    result = {
        "nodes": len(routing["nodes"]),
        "shards": len(routing["shards"]),
        "workers": WORKERS,
        "durability": options.durability if is_local else None,
        "staleness": options.staleness,
        "ddp": options.staleness == 0,
        "encoding": options.encoding,
        "kills_wanted": options.kills,
        "rank_kills_wanted": options.rank_kills,
        "with_kills": {**training.summary(), "bits": training.bits()},
        "undisturbed": calm,
        "kills": [describe(kill, training) for kill in killer.kills],
        "rank_kills": [
            {
                "rank": kill.rank,
                "at_s": round(kill.at - training.began, 3),
                "resumed_at_s": round(kill.resumed_at - training.began, 3),
                "resumed_step": kill.resumed_step,
            }
            for kill in killer.rank_kills
        ],
        "audit": training.audit(),
        "scrub": scrub(ctl, ",".join(cluster.endpoints)) if is_local else None,
    }
    if calm is not None:
        # The undisturbed run is audited as well; whatever is wrong there counts.
        for name in ("lost_rows", "lost_units", "doubled_rows", "doubled_units"):
            result["audit"][name] += calm["audit"][name]
        result["audit"]["errors"] += calm["audit"]["errors"]
    result["gaps"] = reports.gap_figures(result["kills"])
    training.close()
    return result


def train(
    name, title, cluster, ctl, screen, scratch, options, kill_count, rank_kills, steps=None
) -> tuple[Training | None, kills.Killer | Watcher]:
    """One training, shown while it runs."""
    endpoints = ",".join(cluster.endpoints)
    by_operator = options.endpoints is not None and kill_count > 0
    settings = (WORKERS, options.epochs, options.batch, options.staleness, scratch, steps, options.encoding)
    seconds = options.seconds if by_operator else 0.0
    training = Training(name, endpoints, *settings, seconds=seconds, ddp=options.staleness == 0, restarts=rank_kills > 0)
    killer = Watcher(ctl, training) if by_operator else kills.Killer(cluster, ctl, training, kill_count, rank_kills)
    try:
        training.begin()
        killer.start()
        if by_operator:
            invite_kill(training, options.seconds)
        if kill_count + rank_kills == 0 or by_operator:
            training.release()
        else:
            release_after(killer, training)
        screen.show(title, training, killer)
        training.finish()
        killer.join()
    finally:
        training.kill()
    failure = training.failure or killer.failure
    if failure:
        print(f"demo: {title.lower()}: {failure}", file=sys.stderr)
        return None, killer
    return training, killer


def invite_kill(training: Training, seconds: float) -> None:
    """Waits for the first step, which can take long while PyTorch loads."""
    deadline = time.monotonic() + READY_SECONDS
    while training.running() and not training.steps and time.monotonic() < deadline:
        time.sleep(kills.POLL_S)
    if training.running():
        print(f"Kill a node now. Training lasts at least {seconds:.0f} s.", flush=True)


def release_after(killer: kills.Killer, training: Training) -> None:
    """Lets the workers end once the last kill is over, however that came about."""
    def wait() -> None:
        killer.join()
        training.release()

    threading.Thread(target=wait, daemon=True).start()


def describe(kill: kills.Kill, training: Training) -> dict[str, Any]:
    """A kill for the report; times in seconds of the run, gaps in milliseconds."""
    gaps = {rank: training.gap(rank, kill.at, kill.at + display.GAP_WINDOW_S) for rank in range(training.workers)}
    gaps_ms = {str(rank): round(gap * 1000, 1) for rank, gap in gaps.items() if gap is not None}

    def since(moment: float | None) -> float | None:
        return None if moment is None else round(moment - training.began, 3)

    return {
        "node": kill.node,
        "led": kill.led,
        "at_s": since(kill.at),
        "step": kill.step,
        "leaders_back_at_s": since(kill.leaders_back_at),
        "started_at_s": since(kill.started_at),
        "caught_up_at_s": since(kill.caught_up_at),
        "gaps_ms": gaps_ms,
        "gap_max_ms": max(gaps_ms.values(), default=0.0),
    }


def scrub(ctl: pathlib.Path, endpoints: str) -> dict[str, Any]:
    """Digests of all replicas: equal when every shard is, and evershardctl says so by its exit code too."""
    try:
        found = kills.ctl_json(ctl, endpoints, "scrub")
    except RuntimeError as error:
        return {"equal": False, "shards": 0, "different": [], "problem": str(error), "details": []}
    different = [shard["id"] for shard in found["shards"] if not shard["equal"] or len(shard["digests"]) != NODES]
    equal = not different and found["exit_code"] == 0 and len(found["shards"]) == SHARDS
    return {
        "equal": equal,
        "shards": len(found["shards"]),
        "different": different,
        "problem": "" if equal else f"evershardctl scrub: exit {found['exit_code']}",
        "details": found["shards"],
    }
