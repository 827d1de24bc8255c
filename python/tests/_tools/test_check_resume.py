"""``python -m evershard.check_resume``.

A new interpreter for each start would take seconds, so a relay makes the check fork the script.
frameworks/check_restarts.py has more faults, and real commands.
"""

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

pytest.importorskip("torch")

import forks

SCRIPT = """
import os, subprocess, sys, time
import torch
from torch import nn
import evershard as es
import evershard.torch as est

endpoint, home, *habits = sys.argv[1:]
if "unseeded" not in habits:
    torch.manual_seed(0)
else:
    torch.seed()
if "caches" in habits and not os.path.exists(f"{home}/cache"):
    torch.save(torch.rand(3), f"{home}/cache")
model = nn.Sequential(nn.Embedding(16, 4), nn.Dropout(0.2), nn.Linear(4, 1))
data, count, best = list(torch.randint(16, (3, 8))), 0, None
cluster = es.connect(endpoint, tls_ca=f"{home}/ca", token_file=f"{home}/token")
options = {"checkpoints": es.CheckpointEvery(f"file://{home}/target", steps=2), "directory": f"{home}/state"}
if "child" in habits:
    subprocess.run(f"setsid sleep 600 & echo $! >> {home}/pids", shell=True)
options.update(local=torch.optim.Adam, fresh="fresh" in habits)
if "kept" not in habits:
    options["harmless"] = ["count", "best", "data"]
if "accepts" in habits:
    options["accept"] = ["data", "ids"]
if "resident" not in habits:
    options["overlap"] = True
if "evicts" in habits:
    options["convert"] = {"eviction": es.Eviction(min_l2=1e-6, steps_to_live=100)}
if "iterator" in habits:
    options["accept"] = ["values"]
others = (number for number in range(1, 1000))
with est.Run(cluster, "run", model, es.SGD(lr=0.1), **options) as run:
    for epoch in run.epochs(2 if "ends" in habits else 3 if "best" in habits else 1000):
        seen = count
        for ids in run.batches(data * 2 if "breaks" in habits else data):
            count += 1
            if "stuck" in habits and run.step == 1:
                time.sleep(600)
            if "rate" in habits:
                run.optimizer.param_groups[-1]["lr"] = 0.1 / count
            if "layers" in habits and count == 1:
                model[2].bias.data.zero_()
            if "rows" in habits and count == 1:
                model[0].table.add(range(16), torch.ones(16, 4).numpy())
            if "moments" in habits and count == 1:
                run.optimizer.state.clear()
            scale = count if "counter" in habits else run.step + 1
            scale += next(others) if "iterator" in habits else 0
            scale += ("noise" in habits) * int.from_bytes(os.urandom(2), "little") / 1e6
            (scale * run.model(ids).square().mean()).backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
            if "breaks" in habits and count - seen == 3:
                break
        if "mean" in habits:
            print(1 / (count - seen))
        if "decays" in habits:
            model[0].table.add(range(16), torch.ones(16, 4).numpy())
        if best is None or abs(epoch - 1) < abs(best - 1):
            best = epoch
        if "patience" in habits and epoch == best + 2:
            break
        if "shuffle" in habits:
            data.reverse()
        if "saves" in habits and not cluster.checkpoints(f"file://{home}/other"):
            cluster.checkpoint(f"file://{home}/other", "first")
    if "best" in habits:
        model[0].table.assign([15], torch.full((1, 4), float(best)).numpy())
"""
#: Runs the check with a `Popen` that forks the script.
RELAY = """
import multiprocessing, os, runpy, signal, sys, types
from evershard._tools.check import starts

class Forked:
    def __init__(self, command, env, stdout, **_):
        def main():
            os.dup2(stdout.fileno(), 1), os.dup2(stdout.fileno(), 2), os.environ.update(env)
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                signal.signal(number, signal.SIG_DFL)
            if command[0] == "-m":
                sys.argv = command[1:]
                runpy.run_module(command[1], run_name="__main__", alter_sys=True)
            else:
                sys.argv, sys.path[0] = command, os.path.dirname(command[0])
                runpy.run_path(command[0], run_name="__main__")

        self._process, self.returncode = multiprocessing.get_context("fork").Process(target=main), None
        self._process.start()

    def poll(self):
        self.returncode = self._process.exitcode
        return self.returncode

starts.subprocess = types.SimpleNamespace(Popen=Forked, DEVNULL=None)
runpy.run_module("evershard.check_resume", run_name="__main__")
"""


@pytest.fixture
def check(binary, tmp_path):
    """The script names a socket that must get no connection, and files that must stay absent."""

    def run(*habits, flags=("--steps", "5")):
        done = forks.run(tmp_path / "relay.py", *flags, "--", tmp_path / "train.py", address, home, *habits)
        return done.returncode, done.stdout + done.stderr

    home = tmp_path / "home"
    home.mkdir()
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "relay.py").write_text(RELAY)
    with socket.create_server(("127.0.0.1", 0)) as named:
        address = f"http://127.0.0.1:{named.getsockname()[1]}"
        yield run
        named.setblocking(False)
        with pytest.raises(BlockingIOError):
            named.accept()
    assert {path.name for path in home.iterdir()} <= {"pids", "cache"}
    assert not alive(home / "pids")


def alive(path):
    return [pid for pid in path.read_text().split() if Path("/proc", pid).exists()] if path.exists() else []


def test_a_sound_script_passes_and_leaves_nothing(check, tmp_path):
    status, output = check("saves", "child", flags=("--steps", "5", "--kill-servers"))
    assert status == 0 and "Equal: 5 steps, with 5 restarts and 3 server kills. The longest stall" in output, output
    assert "during step 1, inside" in output and "after step 2, the last" in output and "during step 4" in output
    assert output.count("Killed server") == 3 and "Not reached: the script's end" in output
    assert len((tmp_path / "home/pids").read_text().split()) == 8


def test_a_run_on_resident_rows_is_checked_too(check):
    status, output = check("resident", "saves", flags=("--steps", "8", "--kill-servers"))
    assert status == 0 and "Equal: 8 steps, with 5 restarts and 3 server kills" in output, output
    status, output = check("resident", "counter")
    assert status == 1 and "The run with restarts differs" in output, output


def test_servers_that_lose_a_step_are_found(check, binary, monkeypatch):
    if b"EVERSHARD_MUTANT" not in Path(binary).read_bytes():
        pytest.skip("only the development build has mutants")
    monkeypatch.setenv("EVERSHARD_MUTANT", "failover-loses-step")
    status, output = check(flags=("--steps", "5", "--kill-servers"))
    assert status == 1 and re.search("with server kills differs.*\n.*(the rows|the final model) differ", output), output


@pytest.mark.parametrize(
    ("habit", "words"),
    [
        ("patience", "the number of steps differs.*continued after 12 steps.*early stopping"),
        ("best", "the final model differs.*the tables.*best score"),
        ("mean", "the restart has failed.*ZeroDivisionError.*run.state"),
    ],
)
def test_state_that_only_the_end_of_an_epoch_needs_is_found(check, habit, words):
    status, output = check(habit, flags=())
    assert status == 1 and re.search(words, output, re.DOTALL), output


def test_an_eviction_rule_that_depends_on_timing_is_named(check):
    """A scan rarely falls into so short a run, so the habit stands in for its effect on the rows."""
    status, output = check("evicts", "rows", flags=("--steps", "3"))
    assert status == 1 and "rows differ.\nLikely fix: The servers apply min_l2 of table 'run.0' in" in output, output
    assert "The script writes to a table" not in output


def test_a_first_start_may_fill_a_cache(check):
    status, output = check("caches", flags=("--steps", "2"))
    assert status == 0 and "Equal: 2 steps" in output and "Seed" not in output, output
    assert "Not reached: the end of an epoch" in output


def test_a_counter_that_starts_again_is_found(check):
    status, output = check("counter")
    assert status == 1 and "is in step 1: the gradients differ" in output and "run.state" in output, output


def test_a_restart_that_differs_is_reported_with_its_value(check):
    status, output = check("counter", "kept", "iterator", flags=("--steps", "2"))
    assert status == 1 and output.rstrip().endswith("cannot keep them: others"), output


def test_a_stuck_script_is_ended(check):
    status, output = check("stuck", "child", flags=("--timeout", "1"))
    assert status == 2 and "no step for 1 s" in output, output


@pytest.mark.parametrize(
    ("command", "words"),
    [(["sh", "-c", "echo why; exit 1"], "status 1.*why"), (["true"], "its second step"), (["/absent"], "/absent")],
)
def test_a_failure_has_another_status(binary, command, words):
    done = forks.run("-m", "evershard.check_resume", "--", *command)
    assert done.returncode == 2 and re.search(words, done.stderr, re.DOTALL), done.stderr


def test_a_scripts_own_local_cluster_is_left_alone(binary, tmp_path):
    script = f"import evershard as es; es.local(1, 1, {str(tmp_path / 'own')!r}).create_table('items', 1)"
    done = forks.run("-m", "evershard.check_resume", "--", sys.executable, "-c", script)
    assert "its second step" in done.stderr and not (tmp_path / "own").exists(), done.stderr


def test_sigterm_leaves_no_process_and_no_file(binary, tmp_path):
    pids, scratch = tmp_path / "pids", tmp_path / "scratch"
    scratch.mkdir()
    script = f"(setsid sleep 600 & echo $! > {pids}.new); cat $EVERSHARD_TEST_RESUME/cluster/node-1/pid >> {pids}.new"
    script += f"; mv {pids}.new {pids}; sleep 600"
    command = [sys.executable, "-m", "evershard.check_resume", "--"]
    environment = {**os.environ, "TMPDIR": str(scratch)}
    with subprocess.Popen([*command, "sh", "-c", script], env=environment) as process, contextlib.ExitStack() as stack:
        stack.callback(process.terminate)
        deadline = time.monotonic() + 60
        while not pids.exists():
            assert time.monotonic() < deadline
            time.sleep(0.02)
        assert len(alive(pids)) == 2
    assert process.returncode == 128 + signal.SIGTERM and not alive(pids) and not list(scratch.iterdir())
