"""Launches with ``--rdzv-backend evershard`` on this machine, whose ranks stop where a test wants a fault."""

import contextlib
import json
import os
import signal
import time
from pathlib import Path

import hosts

from evershard import _seat

WAIT_SECONDS = 120
#: Before a script, these spare its ranks their imports.
FORKED = ["--start-method=fork", "--run-path"]


class Launch:
    """Each host runs the same command. `folder` stands for the file system that they share."""

    def __init__(self, cluster, folder, script, name="launch", seats=2, ranks=1, restarts=100, conf="lease=2", **more):
        self.folder = Path(folder)
        self.folder.mkdir(exist_ok=True)
        self.hosts = []
        self._stack = contextlib.ExitStack()
        endpoints = ",".join(cluster.endpoints)
        flags = {"nnodes": seats, "nproc-per-node": ranks, "max-restarts": restarts}
        flags |= {"rdzv-backend": "evershard", "rdzv-endpoint": endpoints, "rdzv-id": name, "rdzv-conf": conf}
        self._flags = [f"--{flag}={value}" for flag, value in flags.items()]
        self._script = script
        self._variables = {"ENDPOINTS": endpoints, "EVERSHARD_NAMESPACE": cluster.namespace, "FOLDER": str(folder)}
        self._variables |= {"TORCH_ELASTIC_WORKER_IDENTICAL": "0", **more}

    def add(self, *flags, **variables):
        command = ["-m", "torch.distributed.run", *self._flags, *flags, *self._script]
        home = self.folder / f"host-{len(self.hosts)}"
        self.hosts.append(self._stack.enter_context(hosts.Host(home, command, **{**self._variables, **variables})))
        return self.hosts[-1]

    def add_spare(self, *flags, **variables):
        spare = self.add(*flags, **variables)
        self.wait(lambda: "waits as a spare" in spare.log)
        return spare

    def stop_at(self, point, rank, after_round=0):
        """The next process of that rank waits at that point until `release`."""
        (self.folder / f"{point}-{rank}.reached").unlink(missing_ok=True)
        (self.folder / "new").write_text(str(after_round))
        (self.folder / "new").rename(self.folder / f"{point}-{rank}.stop")

    def reached(self, point, rank):
        """Waits for a stop, and returns its host."""
        home = self._stop(point, rank)["home"]
        return next(host for host in self.hosts if str(host.home) == home)

    def round_at(self, point, rank):
        return self._stop(point, rank)["round"]

    def release(self, point, rank):
        (self.folder / f"{point}-{rank}.reached").unlink()

    def _stop(self, point, rank):
        path = self.folder / f"{point}-{rank}.reached"
        return json.loads(self.wait(lambda: path.exists() and path.read_text()))

    def notes(self, kind):
        path = self.folder / f"{kind}.notes"
        return list(map(json.loads, path.read_text().split("\n")[:-1])) if path.exists() else []

    def wait(self, condition):
        deadline = time.monotonic() + WAIT_SECONDS
        while not (result := condition()):
            assert time.monotonic() < deadline, self.logs
            time.sleep(0.02)
        return result

    def assert_exit(self, status, *some):
        """By default, all hosts."""
        some = some or self.hosts
        self.wait(lambda: not any(host.launcher.is_alive() for host in some))
        assert [host.status() for host in some] == [status] * len(some), self.logs

    @property
    def logs(self):
        return "".join(f"--- {host.home.name}\n{host.log[-5000:]}" for host in self.hosts)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._stack.close()


def terminate(host):
    os.kill(host.launcher.pid, signal.SIGTERM)


def pass_point(point):
    """For a rank."""
    stop = Path(os.environ["FOLDER"], f"{point}-{os.environ['RANK']}.stop")
    reached = stop.with_suffix(".reached")
    with contextlib.suppress(FileNotFoundError):
        if _seat.current().round > int(stop.read_text()):
            stop.unlink()
            reached.write_text(json.dumps({"home": os.getcwd(), "round": _seat.current().round}))
            while reached.exists():
                time.sleep(0.02)


def note(kind, **fields):
    """For a rank."""
    line = json.dumps({"rank": int(os.environ["RANK"]), "host": Path.cwd().name, "pid": os.getpid(), **fields})
    with open(Path(os.environ["FOLDER"], f"{kind}.notes"), "a") as file:
        file.write(f"{line}\n")
