"""Runs each program of habit_programs.py in a process of its own, on the package that this interpreter imports.

Usage: record_programs.py DIRECTORY SEEDS. It writes their outcomes and exit codes to DIRECTORY/outcomes.json.
"""

import dataclasses
import json
import multiprocessing
import sys
import time
from pathlib import Path

import habit_programs
import torch

import evershard as es
from evershard import ctl

CALM = ["--heartbeat-ms=200", "--election-min-ms=1000", "--election-max-ms=1500"]
PROGRAM_SECONDS = 300
#: How long the servers may take to show what a run has reported.
REPORT_SECONDS = 10


def is_diverged(cluster, outcome):
    """Whether the run degrades `health` for that reason. Releases before 0.7.0 lack the field."""
    is_likely = any(text.startswith(habit_programs.DIVERGENCE) for text in outcome.warnings)
    deadline = time.monotonic() + REPORT_SECONDS * is_likely
    while True:
        problems = [ctl.run(cluster, "run", "show", job["name"]).get("problem") for job in cluster.jobs()]
        if "diverged" in problems or time.monotonic() >= deadline:
            return "diverged" in problems
        time.sleep(0.25)


def run_program(program, seed, endpoints, home):
    with es.connect(endpoints, namespace=home.name) as cluster:
        outcome = program(cluster, home, seed)
        found = {**dataclasses.asdict(outcome), "is_diverged": is_diverged(cluster, outcome)}
        (home / "outcome.json").write_text(json.dumps(found))
        for job in cluster.jobs():
            cluster.remove_job(job["name"])
    sys.exit(bool(outcome.faults))


def main(directory, seeds):
    print(f"the package in {Path(es.__file__).parent}", flush=True)
    # The first optimizer imports much, which the programs then inherit.
    torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=1)
    outcomes = {}
    # The second kind has few variants.
    programs = [(habit_programs.one_run, seed) for seed in range(seeds)]
    programs += [(habit_programs.runs_that_share_objects, seed) for seed in range(seeds // 4)]
    with es.local(1, 2, str(directory / "cluster"), durability="memory", server_args=CALM) as cluster:
        for program, seed in programs:
            home = directory / f"{program.__name__}-{seed}"
            home.mkdir()
            arguments = (program, seed, cluster.endpoints, home)
            process = multiprocessing.get_context("fork").Process(target=run_program, args=arguments)
            process.start()
            process.join(PROGRAM_SECONDS)
            process.kill()
            process.join()
            path = home / "outcome.json"
            found = json.loads(path.read_text()) if path.exists() else {"faults": ["it has raised or hung"]}
            outcomes[home.name] = {**found, "exit_code": process.exitcode}
    (directory / "outcomes.json").write_text(json.dumps(outcomes, indent=1))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
