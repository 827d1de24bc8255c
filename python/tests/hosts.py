"""Hosts of a job on this machine: the processes below one launcher, which a test can freeze, kill and replace.

Each is forked from the fork server, and so are torchrun's ranks, so that a restart costs no imports.
"""

import contextlib
import importlib
import multiprocessing
import os
import pickle
import runpy
import signal
import socket
import sys
from pathlib import Path
from types import SimpleNamespace

from teams import eventually

from evershard.local import _free

#: The manual's command for several hosts without the rendezvous backend.
TORCHRUN = "--nnodes {hosts} --node-rank {index} --nproc-per-node {ranks} --master-addr 127.0.0.1 --master-port {port}"


def free_port():
    """The kernel does not hand it out for a connection while the store's host is being replaced."""
    first = 10000 + os.getpid() * 7 % 4000
    with socket.create_server(("127.0.0.1", 0)) as spare:
        first += spare.getsockname()[1] % 500
    return next(port for port in range(first, 15000) if _free(port))


def torchrun(script, port, hosts=1, index=0, ranks=2, restarts=100):
    flags = TORCHRUN.format(hosts=hosts, index=index, ranks=ranks, port=port).split()
    flags += ["--max-restarts", restarts, "--start-method", "fork", "--run-path"]
    return ["-m", "torch.distributed.run", *flags, *script]


class Host:
    """Its processes are those that work in its directory, whatever has become of their parents."""

    def __init__(self, home, arguments, **variables):
        self.home = Path(home).resolve()
        self.home.mkdir()
        environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "TORCH_ELASTIC_WORKER_IDENTICAL": "1", **variables}
        settings = (list(map(str, arguments)), environment, self.home)
        self.launcher = multiprocessing.get_context("forkserver").Process(target=_main, args=settings)
        self.launcher.start()

    @property
    def log(self):
        with contextlib.suppress(FileNotFoundError):
            return (self.home / "log").read_text(errors="replace")
        return ""

    def processes(self):
        found = []
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if os.readlink(entry / "cwd") == str(self.home):
                    found.append(int(entry.name))
        return found

    def send(self, number):
        """Returns whether the host has any process."""
        found = self.processes()
        for pid in found:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        return bool(found)

    def freeze(self):
        """As when a host vanishes: no connection is closed. The second round stops what was being forked."""
        self.send(signal.SIGSTOP)
        self.send(signal.SIGSTOP)

    def status(self, seconds=120):
        self.launcher.join(seconds)
        assert self.launcher.exitcode is not None, f"it is still running:\n{self.log}"
        return self.launcher.exitcode

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.launcher.kill()
        eventually(lambda: not self.send(signal.SIGKILL))
        self.launcher.join()


def _main(arguments, environment, home):
    os.chdir(home)
    with open("log", "a") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    os.environ.clear()
    os.environ.update(environment)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if "--run-path" in arguments:
        _accept_empty_error_files()
    if arguments[0] == "-m":
        sys.argv = arguments[1:]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        runpy.run_path(sys.argv[0], run_name="__main__")


def _accept_empty_error_files():
    """A forked rank that is killed while it formats its traceback leaves an empty file, on which torchrun crashes."""

    def load(file):
        content = file.read()
        return pickle.loads(content) if content else "it was killed before it had written its error"

    importlib.import_module("torch.multiprocessing.spawn").pickle = SimpleNamespace(dump=pickle.dump, load=load)


def drop_launchers_handlers():
    """A rank that torchrun forks inherits them, and one that it executes does not."""
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
