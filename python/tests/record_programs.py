"""Runs programs of corpus/, each in a process of its own, on the package that this interpreter imports.

Usage: record_programs.py DIRECTORY NAME... It writes their outcomes to DIRECTORY/outcomes.json.
"""

import contextlib
import hashlib
import json
import multiprocessing
import os
import signal
import sys
from pathlib import Path

import corpus
import torch
from corpus.script import CALM, Script, digest_of

import evershard as es

PROGRAM_SECONDS = 300


def record(name, endpoints, home):
    """Returns the program's outcome. `home` is an empty directory, and gets its output and files."""
    (home / "files").mkdir()
    (home / "scratch").mkdir()
    script = Script(endpoints, "p" + hashlib.blake2b(name.encode(), digest_size=8).hexdigest(), home)
    # The fork server has imported PyTorch, which takes longer than most programs.
    process = multiprocessing.get_context("forkserver").Process(target=_run, args=(name, script, home))
    process.start()
    try:
        process.join(PROGRAM_SECONDS)
        script.require(not process.is_alive(), f"it has not ended in {PROGRAM_SECONDS} s")
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.kill()
        process.join()
    script.require(process.exitcode == 0, f"it has exited with {process.exitcode}")
    # Their schedules and problems would reach later programs.
    with script.cluster as cluster:
        for job in cluster.jobs():
            cluster.remove_job(job["name"])
    return {**script.outcome(), "files": _digests(home / "files"), "exit_code": process.exitcode}


def _run(name, script, home):
    os.setpgid(0, 0)
    os.chdir(home / "files")
    with open(home / "output", "a") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    program = corpus.programs()[name]
    # Other frameworks give advice that depends on the machine.
    script.record_warnings(es.EvershardWarning if program.needs else UserWarning)
    try:
        program.function(script)
    except Exception as error:
        script.require(False, f"it has raised {error!r:.300}")
        raise


def _digests(directory):
    return {str(path.relative_to(directory)): _digest(path) for path in sorted(directory.rglob("*")) if path.is_file()}


def _digest(path):
    if path.suffix in (".pt", ".ckpt"):
        return digest_of(torch.load(path, weights_only=False))
    return hashlib.blake2b(path.read_bytes(), digest_size=8).hexdigest()


def main(directory, names):
    print(f"{len(names)} programs on the package in {Path(es.__file__).parent}", flush=True)
    needs = sorted({module for name in names for module in corpus.programs()[name].needs})
    multiprocessing.set_forkserver_preload(["torch", "torch._dynamo", "evershard.torch", *needs])
    outcomes = {}
    with es.local(1, 2, str(directory / "cluster"), durability="memory", server_args=CALM) as cluster:
        for name in names:
            (directory / name).mkdir()
            outcomes[name] = record(name, cluster.endpoints, directory / name)
    (directory / "outcomes.json").write_text(json.dumps(outcomes, indent=1))


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), sys.argv[2:])
