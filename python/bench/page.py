"""Measures the performance page, and writes it and the README's figures: `make bench-page`.

The figures of each finished benchmark stay in --progress, so the same command continues after an interruption. Those of
another machine or build are discarded. The text around the figures is in templates/.
"""

from __future__ import annotations

import datetime
import hashlib
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

import cli
import page_text
import recording

import evershard as es
from evershard.local import find_binary

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
BENCHMARK_SECONDS_MAX = 1800
TEMPLATES = ("performance.md", "headlines.md")


class Benchmark(NamedTuple):
    #: The arguments of `python python/bench`.
    words: str
    #: More than 1 for a benchmark that has no turns of its own.
    repeats: int = 1


TABLE_CASES = "fbgemm run-default usual-default run-overlap run run-stale usual-overlap"
WIDE_CASES = "step new-rows start first-request evaluation large-model forks whole-tables search close idle"
BENCHMARKS = {
    "tables": Benchmark(f"training --cases {TABLE_CASES} --steps 60 --turns 3"),
    "shapes": Benchmark("training --only shapes --steps 9 --turns 3"),
    "mirror": Benchmark("mirror --steps 30 --turns 3"),
    "frozen": Benchmark("frozen --transformers"),
    "network": Benchmark("network --rtt 0 5 --seconds 2"),
    "throughput": Benchmark("peers --cases step --workers 4 --seconds 40 --peer-seconds 15 --rounds 2"),
    "large": Benchmark("large cycle --rows 3000000 --replicas 1 --cycles 1 --seconds 100", repeats=2),
    "restore": Benchmark("storage --parts restore --rows 2000000", repeats=2),
    "failover": Benchmark("scale failover"),
    "calls": Benchmark("failover calls --kills 10"),
    "ranks": Benchmark("restart ranks --rounds 2"),
    "hosts": Benchmark("restart hosts --rounds 2"),
    "wide": Benchmark(f"wide {WIDE_CASES}"),
    "accuracy": Benchmark("accuracy"),
}


def machine() -> str:
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    return f"{len(os.sched_getaffinity(0))} cores{f' of {model[1]}' if model else ''}, and {memory:.0f} GiB of memory"


def identity() -> str:
    """Of this machine, the server and the package."""
    digest = hashlib.sha256(machine().encode())
    package = Path(es.__file__).parent
    for file in (Path(find_binary()), *sorted(package.rglob("*.py")), *package.glob("*.so")):
        digest.update(file.read_bytes())
    return digest.hexdigest()


def open_progress(folder: Path, own: str) -> None:
    mark = folder / "identity"
    if mark.exists() and mark.read_text() != own:
        print("the machine or the build has changed, so all benchmarks run again")
        for file in folder.glob("*.jsonl"):
            file.unlink()
    folder.mkdir(parents=True, exist_ok=True)
    mark.write_text(own)


def measure(name: str, benchmark: Benchmark, folder: Path) -> list[Path]:
    """Returns the files with its figures. Only a benchmark that has succeeded leaves one."""
    command = [sys.executable, str(HERE), *benchmark.words.split()]
    key = hashlib.sha256(benchmark.words.encode()).hexdigest()[:8]
    files = [folder / f"{name}-{key}-{number}.jsonl" for number in range(benchmark.repeats)]
    for file in (one for one in files if not one.exists()):
        print(f"\n{name}: python python/bench {benchmark.words}")
        began = time.monotonic()
        partial = file.with_suffix(".partial")
        partial.write_text("")
        environment = {**os.environ, recording.VARIABLE: str(partial.resolve())}
        if subprocess.run(command, env=environment, timeout=BENCHMARK_SECONDS_MAX).returncode:
            sys.exit(f"{name} has failed. The same command continues with it")
        partial.rename(file)
        print(f"{name} took {time.monotonic() - began:.0f} s")
    return files


def write(files: list[Path]) -> None:
    figures = recording.read(files)
    last = max(file.stat().st_mtime for file in files)
    facts = {name: page_text.make_command(one.words) for name, one in BENCHMARKS.items()}
    facts["date"] = datetime.datetime.fromtimestamp(last, datetime.timezone.utc).date().isoformat()
    facts["wide date"] = facts["date"]
    facts["machine"] = machine()
    page, headlines = (page_text.fill((HERE / "templates" / name).read_text(), figures, facts) for name in TEMPLATES)
    readme = page_text.replace_section((ROOT / "README.md").read_text(), headlines)
    (ROOT / "docs/reference/performance.md").write_text(page)
    (ROOT / "README.md").write_text(readme)
    print("\nwrote docs/reference/performance.md and README.md")


def options(add: cli.Add) -> None:
    add("--progress", type=Path, default=Path(sys.prefix, "progress"), metavar="DIR", help="keeps the figures so far")
    add("--only", type=cli.names(list(BENCHMARKS)), help="measure these, comma-separated, and write nothing")
    add("--again", type=cli.names(list(BENCHMARKS)), default=[], help="discard the figures of these first")


def run(args: cli.Args) -> None:
    open_progress(args.progress, identity())
    for file in [file for name in args.again for file in args.progress.glob(f"{name}-*.jsonl")]:
        file.unlink()
    files = [file for name in args.only or BENCHMARKS for file in measure(name, BENCHMARKS[name], args.progress)]
    if not args.only:
        try:
            write(files)
        except page_text.MissingFigure as error:
            sys.exit(str(error))
