"""Starts and stops the job's own servers. Each start has a new certificate authority, and new tokens."""

from __future__ import annotations

import contextlib
import json
import os
import re
import select
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from evershard import ctl
from evershard._slurm import node, say
from evershard._slurm.directory import Directory
from evershard._slurm.job import SlurmJob
from evershard.cluster import Cluster, connect
from evershard.errors import Unavailable

#: The servers share their cores with the ranks, and may write to a network file system. The user's variables win.
_SETTINGS = {
    "EVERSHARD_HEARTBEAT_MS": "100",
    "EVERSHARD_ELECTION_MIN_MS": "1000",
    "EVERSHARD_ELECTION_MAX_MS": "2000",
    "EVERSHARD_DISK_STALL_MS": "10000",
}
#: These may describe another cluster.
_OTHER_CLUSTER = ("EVERSHARD_TOKEN", "EVERSHARD_CONTEXT")
_SHARDS_PER_SERVER = 2
_LAUNCH_SECONDS = 300.0
#: This includes the replay of their logs.
_READY_SECONDS = 1800.0


class Servers:
    """They stop at the end of the ``with`` block."""

    def __init__(self, job: SlurmJob, directory: Directory, local_disk: str | None):
        self._job = job
        self._directory = directory
        self._local_disk = local_disk
        #: The node of each server.
        self._nodes = [job.nodes[at % len(job.nodes)] for at in range(directory.record.servers)]
        self._steps: list[subprocess.Popen[bytes]] = []
        self._endpoints: list[str] = []
        self._cleanup = contextlib.ExitStack()
        for old in directory.path.glob("certs-*"):
            shutil.rmtree(old)
        # Other nodes may have cached the files of an earlier start, so the name is new too.
        self._certs = Path(tempfile.mkdtemp(prefix="certs-", dir=directory.path))

    def __enter__(self) -> Servers:
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()
        (self._directory.path / "env").unlink(missing_ok=True)
        for step in self._steps:
            assert step.stdin is not None
            step.stdin.close()
        deadline = time.monotonic() + node.STOP_SECONDS
        for step in self._steps:
            try:
                step.wait(max(deadline - time.monotonic(), 0))
            except subprocess.TimeoutExpired:
                say(f"a server has not stopped in {node.STOP_SECONDS:g} s")
                step.kill()

    def start(self) -> Cluster:
        """Returns a connection for all namespaces, once every shard has a leader."""
        is_alone = len(self._job.nodes) == 1
        hosts = ["127.0.0.1" if is_alone else self._job.address(one) for one in self._nodes]
        self._create_certificates(hosts)
        for server, name in enumerate(self._nodes, 1):
            command = [sys.executable, "-m", node.__name__]
            environment = {**_SETTINGS, **os.environ}
            self._steps.append(self._job.start_beside([name], f"evershard-{server}", command, environment))
        ports = [self._read_port(step, name) for step, name in zip(self._steps, self._nodes)]
        self._endpoints = [f"https://{host}:{port}" for host, port in zip(hosts, ports)]
        for server, (step, host, port) in enumerate(zip(self._steps, hosts, ports), 1):
            assert step.stdin is not None
            launch = self._launch(server, host, "127.0.0.1" if is_alone else "0.0.0.0", port)
            step.stdin.write(json.dumps(launch).encode() + b"\n")
        cluster = self._cleanup.enter_context(self._connect())
        self._directory.record.cluster_id = cluster.routing()["cluster_id"]
        self._directory.save()
        lines = [f"export {key}={shlex.quote(value)}\n" for key, value in self._client_variables().items()]
        (self._directory.path / "env").write_text("".join(lines))
        say(f"serves at {','.join(self._endpoints)}")
        return cluster

    def client_environment(self) -> dict[str, str]:
        kept = {key: value for key, value in os.environ.items() if key not in _OTHER_CLUSTER}
        return {**kept, **self._client_variables()}

    def _client_variables(self) -> dict[str, str]:
        return {
            "EVERSHARD_ENDPOINTS": ",".join(self._endpoints),
            "EVERSHARD_TLS_CA": str(self._certs / "ca.crt"),
            "EVERSHARD_TOKEN_FILE": str(self._certs / "admin.token"),
        }

    def _create_certificates(self, hosts: list[str]) -> None:
        words = ["certs", "init", f"--dir={self._certs}", "--days=3650", *(f"--node={host}" for host in set(hosts))]
        try:
            with ctl.reading(words, "", _LAUNCH_SECONDS) as output:
                while output.line():
                    pass
        except ctl.Failed as failed:
            raise failed.error from None

    @staticmethod
    def _read_port(step: subprocess.Popen[bytes], name: str) -> int:
        """A site's task prolog may print too."""
        assert step.stdout is not None
        deadline = time.monotonic() + _LAUNCH_SECONDS
        seen = b""
        while (found := re.search(rb"\bports (\d+)\n", seen)) is None:
            is_ready = select.select([step.stdout], [], [], max(deadline - time.monotonic(), 0))[0]
            if not is_ready or not (more := step.stdout.read(4096)):
                raise Unavailable(f"srun has started no server on {name}: check that the node has {sys.executable}")
            seen = seen[-100:] + more
        return int(found[1])

    def _launch(self, server: int, host: str, interface: str, port: int) -> node.Launch:
        record = self._directory.record
        flags = {
            "node-id": server,
            "listen": f"{interface}:{port}",
            "http": f"{interface}:{port + 1}",
            "advertise": self._endpoints[server - 1],
            "peers": ",".join(self._endpoints),
            # This leaves half of the node to the ranks.
            "nodes-on-host": 2 * self._nodes.count(self._nodes[server - 1]),
            "tls-cert": self._certs / host / "tls.crt",
            "tls-key": self._certs / host / "tls.key",
            "tls-ca": self._certs / "ca.crt",
            "access-file": self._certs / "access.toml",
        }
        if record.cluster_id and not record.is_local:
            flags["cluster-id"] = record.cluster_id
        else:
            flags["bootstrap-shards"] = _SHARDS_PER_SERVER * record.servers
            flags["bootstrap-replicas"] = record.servers
        return node.Launch(
            flags=[f"--{name}={value}" for name, value in flags.items()],
            log=str(self._directory.path / f"server-{server}.log"),
            data=self._local_disk or str(self._directory.data_of(server)),
            is_local=record.is_local,
        )

    def _connect(self) -> Cluster:
        deadline = time.monotonic() + _READY_SECONDS
        while 2 * sum(step.poll() is None for step in self._steps) > len(self._steps) and time.monotonic() < deadline:
            with contextlib.suppress(Unavailable), contextlib.ExitStack() as stack:
                cluster = stack.enter_context(
                    connect(
                        self._endpoints,
                        timeout=120,
                        connect_timeout=2,
                        tls_ca=self._certs / "ca.crt",
                        token_file=self._certs / "admin.token",
                        namespace="*",
                    )
                )
                if self._has_leaders(cluster):
                    stack.pop_all()
                    return cluster
            time.sleep(0.5)
        raise Unavailable(f"the servers have not formed a cluster: see {self._directory.path}/server-*.log")

    def _has_leaders(self, cluster: Cluster) -> bool:
        """Until a server has registered its new address, clients would get that of the previous start."""
        routing = cluster.routing()
        current = {one["id"] for one in routing["nodes"] if one["address"] == self._endpoints[one["id"] - 1]}
        leaders = {routing["meta_leader"], *(shard["leader"] for shard in routing["shards"])}
        return bool(routing["shards"]) and leaders <= current
