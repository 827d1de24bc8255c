"""A whole cluster on this machine, as child processes of this one: for notebooks, tests and first steps.

Not here: what the processes do; this starts ``evershard dev`` and connects to it.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import pathlib
import selectors
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from typing import Any, Optional, Sequence

from evershard._sandbox import sandbox
from evershard._temporary import add_temporary, remove_temporary
from evershard.binary import find_binary, find_server
from evershard.cluster import Cluster, _unpickle
from evershard.errors import EvershardError, InvalidArgument, Unavailable

__all__ = ["LocalCluster", "find_binary", "local"]

READY_SECONDS = 120.0
STOP_SECONDS = 20.0


def local(
    nodes: int = 3,
    shards: int = 8,
    dir: Optional[str] = None,
    *,
    durability: str = "fsync",
    base_port: Optional[int] = None,
    server_args: Sequence[str] = (),
    tls: bool = False,
    **options: Any,
) -> "LocalCluster":
    """Starts a cluster of server processes on this machine and connects to it.

    Args:
        nodes: server processes.
        shards: shards, each with a replica on up to three of the nodes.
        dir: where its data live. A directory used before continues with its data, and with the nodes and shards that
            it has, whatever is asked for here; by default a temporary one, removed by ``close()``. Only with a
            directory of your own do runs have recovery points, in its ``recovery-points/``.
        durability: ``"fsync"`` or ``"memory"``.
        base_port: first port; by default free ones are found.
        server_args: more flags for every ``evershard server``.
        tls: secure a new cluster with TLS, and connect as admin. The CA and the tokens are in ``certs/`` of its directory.
        options: as for :func:`evershard.connect`.

    The servers end with ``close()``, the ``with`` block, or this process. The binary is ``$EVERSHARD_BIN``, or
    the one installed with this package, or ``evershard`` on ``PATH``, or ``bin/evershard`` of the checkout whose
    ``.venv`` is in use.

    Raises:
        InvalidArgument: there is no server binary, as in a client-only install.
        EvershardError: the servers failed to start.

    Example::

        with es.local() as cluster:
            items = cluster.create_table("items", dim=16, optimizer=es.SGD(lr=0.1))
    """
    return LocalCluster(nodes, shards, dir, durability, base_port, server_args, options, tls)


class LocalCluster(Cluster):
    """A :class:`~evershard.Cluster` that owns its servers, with node ids from 1. Made by :func:`evershard.local`."""

    def __init__(
        self,
        nodes: int,
        shards: int,
        dir: Optional[str],
        durability: str,
        base_port: Optional[int],
        server_args: Sequence[str],
        options: dict,
        tls: bool = False,
    ):
        self._binary = find_server()
        self._temporary = dir is None
        if (scratch := sandbox.directory("local")) is not None:
            # These servers stay idle: the connection goes to the cluster of the check, which outlives a restart.
            dir, base_port, server_args, self._temporary = tempfile.mkdtemp(dir=scratch), None, (), True
        #: Where the cluster's data live: ``node-<id>/{pid,log,data}`` and ``endpoints``.
        self.dir = pathlib.Path(tempfile.mkdtemp(prefix="evershard-") if dir is None else dir).absolute()
        self.dir.mkdir(parents=True, exist_ok=True)
        self._log = self.dir / "dev.log"
        # The servers end with this process, however it ends: the kernel closes the pipe.
        command = [self._binary, "dev", "--dir", str(self.dir), "--durability", durability, "--end-with-stdin"]
        if not (self.dir / "endpoints").exists():
            port = base_port or free_ports(2 * nodes)
            command += ["--nodes", str(nodes), "--shards", str(shards), "--base-port", str(port)]
        if tls:
            command.append("--tls")
        if server_args:
            command += ["--", *server_args]
        # A temporary cluster does not outlive this process, so its runs need no recovery points.
        variables = {**os.environ, "EVERSHARD_CHECKPOINT_TARGET": "none"} if self._temporary else None
        self._owner = os.getpid()
        self._id = ""
        with open(self._log, "ab") as log:
            #: The ``evershard dev`` process.
            self.process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, start_new_session=True, env=variables
            )
        atexit.register(self._stop)
        try:
            self._wait_ready()
            endpoints = (self.dir / "endpoints").read_text().strip()
            if endpoints.startswith("https://"):
                certs = self.dir / "certs"
                options = {"tls_ca": certs / "ca.crt", "token_file": certs / "admin.token", **options}
            super().__init__(endpoints, **options)
            self._id = self.routing()["cluster_id"]
            if self._temporary:
                add_temporary(self._id)
        except BaseException:
            self._stop()
            raise

    @property
    def dashboard(self) -> str:
        """The URL of the first node's dashboard. Every node serves it on the port after its gRPC port."""
        host, _, port = self._endpoints[0].rpartition(":")
        return f"{host}:{int(port) + 1}/"

    def pid(self, node: int) -> int:
        """The process id of a node."""
        return int((self.dir / f"node-{node}" / "pid").read_text())

    def kill_node(self, node: int) -> None:
        """Sends SIGKILL to a node, which stays dead until :meth:`start_node`.

        Raises:
            Unavailable: it has not exited after 120 s.
        """
        pid, deadline = self.pid(node), time.monotonic() + READY_SECONDS
        os.kill(pid, signal.SIGKILL)
        while not _has_exited(pid):
            if time.monotonic() > deadline:
                raise Unavailable(f"node {node} (pid {pid}) did not exit within {READY_SECONDS:.0f} s of SIGKILL: check its disk")
            time.sleep(0.002)

    def start_node(self, node: int) -> None:
        """Starts a dead node again; it keeps its data."""
        self._dev(f"start node {node}", "start-node", str(node))

    def add_node(self, zone: Optional[str] = None) -> int:
        """Starts a new node and returns its id once it has joined. Replicas then move to it in the background.

        The node is appended to :attr:`endpoints`, and starts with the others when the directory is used again.

        Args:
            zone: its failure zone, as for ``evershard server --zone``.
        """
        node = int(self._dev("add a node", "add-node", *([] if zone is None else [f"--zone={zone}"])))
        self._endpoints = tuple((self.dir / "endpoints").read_text().strip().split(","))
        return node

    def __enter__(self) -> "LocalCluster":
        return self

    def close(self) -> None:
        """Disconnects and ends the servers; a temporary directory is removed."""
        try:
            super().close()
        finally:
            self._stop()

    def __reduce__(self) -> Any:
        # A copy elsewhere is a client; this object alone owns the servers.
        return _client, super().__reduce__()[1]

    def _dev(self, action: str, *words: str) -> str:
        """Runs a subcommand of ``evershard dev`` and returns its output."""
        command = [self._binary, "dev", "--dir", str(self.dir), *words]
        # The command's own timeout expires first, and gives the reason.
        done = subprocess.run(command, capture_output=True, text=True, timeout=2 * READY_SECONDS, check=False)
        if done.returncode != 0:
            raise EvershardError(f"could not {action}: {done.stderr.strip()}")
        return done.stdout

    def _wait_ready(self) -> None:
        deadline = time.monotonic() + READY_SECONDS
        pipe, seen = self.process.stdout, b""
        with selectors.DefaultSelector() as selector:
            selector.register(pipe, selectors.EVENT_READ)
            while b"ready" not in seen.splitlines():
                if time.monotonic() > deadline:
                    raise Unavailable(f"`evershard dev` was not ready in {READY_SECONDS:.0f} s{self._log_tail()}")
                if selector.select(0.2):
                    chunk = os.read(pipe.fileno(), 4096)
                    if not chunk:
                        code = self.process.wait()
                        raise EvershardError(f"`evershard dev` ended with code {code}{self._log_tail()}")
                    seen += chunk

    def _log_tail(self) -> str:
        text = self._log.read_text(errors="replace").strip() if self._log.exists() else ""
        return ": " + "\n".join(text.splitlines()[-8:]) if text else ""

    def _quit_nodes(self) -> None:
        """An orderly stop would hand over leadership, wait for uploads and flush rows that are about to be deleted.

        A kill would leave the schedules' leases at their targets, so a restored job could never prune its checkpoints.
        """
        for file in self.dir.glob("node-*/pid"):
            with contextlib.suppress(OSError, ValueError):
                pid = int(file.read_text())
                # The file may outlive its node for a moment.
                if f"\nPPid:\t{self.process.pid}\n" in pathlib.Path(f"/proc/{pid}/status").read_text():
                    os.kill(pid, signal.SIGQUIT)
                    os.kill(pid, signal.SIGCONT)

    def _stop(self) -> None:
        if os.getpid() != self._owner:
            return
        atexit.unregister(self._stop)
        if self.process.poll() is None:
            if self._temporary:
                self._quit_nodes()
            self.process.terminate()
            try:
                self.process.wait(STOP_SECONDS)
            except subprocess.TimeoutExpired:
                # Its children are in its process group.
                os.killpg(self.process.pid, signal.SIGKILL)
                self.process.wait()
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe:
                pipe.close()
        if self._temporary:
            shutil.rmtree(self.dir, ignore_errors=True)
            remove_temporary(self._id)


def free_ports(count: int) -> int:
    """The first of `count` successive free ports. Another process may still take one: `evershard dev` then says so.

    Below 32000: from 32768 on the kernel takes ports for outgoing connections, and a dead node's port must stay free.
    """
    first = 20000 + (os.getpid() * 37) % 11900
    for port in [*range(first, 32000 - count, count), *range(20000, first, count)]:
        if all(_free(port + i) for i in range(count)):
            return port
    raise Unavailable(f"found no {count} consecutive free ports between 20000 and 32000: pass base_port=")


def _free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def _has_exited(pid: int) -> bool:
    """A killed process holds its ports and file locks until its last thread exits, even if it already shows as a zombie."""
    try:
        status = pathlib.Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return True
    return "State:\tZ" in status and "Threads:\t1\n" in status


def _client(endpoints: tuple, options: dict) -> Cluster:
    return _unpickle(endpoints, options)
