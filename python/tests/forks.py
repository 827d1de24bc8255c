"""Runs Python programs in children of the fork server, which saves each the seconds that importing PyTorch takes.

A child does not finalize its interpreter, so a test of how a program exits needs a new one from `subprocess`.
"""

import contextlib
import gc
import multiprocessing
import multiprocessing.connection
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch

# The fork server imports this module last. The garbage collections of its children then skip PyTorch's objects.
gc.freeze()


def run(*arguments, **options):
    """As ``subprocess.run([sys.executable, *arguments], capture_output=True, text=True)``."""
    return run_together(arguments, [{}], **options)[0]


def run_together(arguments, environments, timeout=300, cwd=".", forks=False, needs_all=False):
    """Runs a script, or ``-m`` and a module, once for each dict of more environment variables.

    With `forks`, the program forks the processes that it would spawn. With `needs_all`, the failure of one process
    ends the others, which would wait for it.
    """
    arguments, deadline = list(map(str, arguments)), time.monotonic() + timeout
    with contextlib.ExitStack() as stack:
        started = []
        for environment in environments:
            home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            settings = (arguments, {**os.environ, **environment}, cwd, home, forks)
            process = multiprocessing.get_context("forkserver").Process(target=_main, args=settings)
            process.start()
            stack.callback(_end, process)
            started.append((process, home))
        processes = [process for process, _ in started]
        while (running := [one for one in processes if one.is_alive()]) and time.monotonic() < deadline:
            if needs_all and any(one.exitcode for one in processes):
                for one in running:
                    one.kill()
            multiprocessing.connection.wait([one.sentinel for one in running], max(deadline - time.monotonic(), 0))
        done = [
            subprocess.CompletedProcess(arguments, process.exitcode, *((home / at).read_text() for at in "12"))
            for process, home in started
        ]
    assert all(one.returncode is not None for one in done), f"still running after {timeout} s: {done}"
    return done


def _end(process):
    if process.is_alive():
        # Ctrl-C makes a launcher or an example stop the processes that it has started.
        os.kill(process.pid, signal.SIGINT)
        process.join(30)
        process.kill()
        process.join()


def _start_afresh():
    """Undoes what a forked worker inherits from a launcher or an evaluation, and a spawned one does not."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    torch.set_grad_enabled(True)


def _main(arguments, environment, cwd, home, forks):
    for descriptor in (1, 2):
        with open(home / str(descriptor), "a") as file:
            os.dup2(file.fileno(), descriptor)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(cwd)
    if forks:
        context = multiprocessing.get_context("fork")
        multiprocessing.get_context = lambda _=None: context
        os.register_at_fork(after_in_child=_start_afresh)
    if arguments[0] == "-m":
        sys.argv = arguments[1:]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        sys.path.insert(0, os.path.dirname(sys.argv[0]))
        runpy.run_path(sys.argv[0], run_name="__main__")
