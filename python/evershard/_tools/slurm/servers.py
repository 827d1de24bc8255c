"""Starts, replaces and stops the job's own servers. Each start has a new certificate authority, and new tokens."""

from __future__ import annotations

import contextlib
import hashlib
import os
import secrets
import shlex
import socket
import tempfile
import threading
import time
from pathlib import Path

from evershard import ctl
from evershard._step.threads import Thread
from evershard._tools.slurm import files, forming, node, say
from evershard._tools.slurm.claim import Superseded
from evershard._tools.slurm.directory import Directory
from evershard._tools.slurm.job import SlurmJob
from evershard._tools.slurm.post import Post
from evershard.cluster import Cluster, connect
from evershard.errors import EvershardError, Unavailable

#: These may describe another cluster.
_OTHER_CLUSTER = ("EVERSHARD_TOKEN", "EVERSHARD_CONTEXT")
_SHARDS_PER_SERVER = 2
_LAUNCH_SECONDS, _REPLACEMENT_SECONDS = 300.0, 30.0
#: A supervisor that is silent for this long is lost.
_LOST_SECONDS = 10.0
#: A vote takes a few syncs, and the servers share their cores with the ranks.
_SYNCS_PER_ELECTION = 10
_ELECTION_MS_MIN, _ELECTION_MS_MAX = 250, 1000
_TIMERS = ("EVERSHARD_HEARTBEAT_MS", "EVERSHARD_ELECTION_MIN_MS", "EVERSHARD_ELECTION_MAX_MS")


def place(nodes: list[str], servers: int) -> list[str]:
    """The node of each server. Neighbours in Slurm's list often share a rack, so they are far apart."""
    if len(nodes) < servers or servers == 1:
        return [nodes[at % len(nodes)] for at in range(servers)]
    return [nodes[at * (len(nodes) - 1) // (servers - 1)] for at in range(servers)]


def settings_for(sync_ms: int) -> dict[str, str]:
    """The user's variables win. A timer of the user must fit the other two, which therefore stay the slow ones."""
    election = min(max(_SYNCS_PER_ELECTION * sync_ms, _ELECTION_MS_MIN), _ELECTION_MS_MAX)
    if any(name in os.environ for name in _TIMERS):
        election = _ELECTION_MS_MAX
    timers = (min(election // 5, 100), election, 2 * election)
    return {**dict(zip(_TIMERS, map(str, timers))), "EVERSHARD_DISK_STALL_MS": "10000"}


class Servers:
    """They stop at the end of the ``with`` block."""

    def __init__(self, job: SlurmJob, directory: Directory, local_disk: str | None, spares: int):
        self._job = job
        self._directory = directory
        self._local_disk = local_disk
        self._spares = spares
        #: The node of each server.
        self._nodes = place(job.nodes, directory.record.servers)
        #: Those that may get the server of a lost one, the best first.
        self._reserves = [one for one in reversed(job.nodes) if one not in self._nodes][: 2 * spares]
        self._hosts: dict[str, str] = {}
        self._settings: dict[str, str] = {}
        #: By server, and then all that were ever started.
        self._posts: list[Post] = []
        self._all_posts: list[Post] = []
        self._permits: dict[int, Path] = {}
        self._endpoints: list[str] = []
        self._next_check = 0.0
        self._cleanup = contextlib.ExitStack()
        self._stopped = threading.Event()
        self._thread = Thread("evershard-posts", self._exchange, self._stopped.set)
        directory.prepare_data()
        # Other nodes may have cached the files of an earlier start, so the name is new too.
        self._certs = Path(tempfile.mkdtemp(prefix="certs-", dir=directory.path))
        self._cluster: Cluster

    def __enter__(self) -> Servers:
        self._thread.start()
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        try:
            self._cleanup.close()
            if not isinstance(error, Superseded):
                self._stop()
        finally:
            self._stopped.set()
            self._thread.finish()
            for post in self._all_posts:
                post.kill()
        for post in self._posts:
            post.exchange()
        if self._all_posts and all(post.has_stopped for post in self._posts) and not isinstance(error, Superseded):
            self._directory.record.is_stopped = True
            self._directory.save()

    @property
    def have_got_sigterm(self) -> bool:
        """As after ``scancel --signal=TERM``, which spares the batch script."""
        return bool(self._posts) and all(post.has_got_sigterm for post in self._posts)

    def start(self) -> Cluster:
        """Returns a connection for all namespaces, once every shard has a leader."""
        self._hosts = {one: self._host_of(one) for one in dict.fromkeys([*self._nodes, *self._reserves])}
        self._create_certificates()
        self._name_weak_nodes()
        logs = [forming.Log(self._log_of(server)) for server in range(1, len(self._nodes) + 1)]
        self._posts = [self._open_post(name, str(server)) for server, name in enumerate(self._nodes, 1)]
        needs_watcher = self._spares and len(self._nodes) == 1
        watchers = [self._open_post(self._job.nodes[-1], "watch")] if needs_watcher else []
        for post in self._all_posts:
            post.await_ports(_LAUNCH_SECONDS)
        self._settings = settings_for(max(post.sync_ms for post in self._posts))
        self._endpoints = [self._endpoint_of(post) for post in self._posts]
        for server, post in enumerate(self._posts, 1):
            post.launch(self._launch(server))
        for post in watchers:
            post.launch(node.Launch(None, {}, "", "", None, self._permit(0), may_cancel=True))
        require = self._directory.claim.require
        cluster = forming.await_cluster(self.connect, self._endpoints, self._posts, logs, require)
        self._cluster = self._cleanup.enter_context(cluster)
        self._directory.record.cluster_id = cluster.routing()["cluster_id"]
        self._directory.save()
        self._raise_version()
        self._publish()
        return cluster

    def connect(self, timeout: float = 120) -> Cluster:
        return connect(
            self._endpoints,
            timeout=timeout,
            connect_timeout=2,
            tls_ca=self._certs / "ca.crt",
            token_file=self._certs / "admin.token",
            namespace="*",
        )

    def client_environment(self) -> dict[str, str]:
        kept = {key: value for key, value in os.environ.items() if key not in _OTHER_CLUSTER}
        return {**kept, **self._client_variables()}

    def replace_lost(self) -> None:
        """Starts a lost server on another node, without its data, which the lost one may still be writing."""
        lost = [server for server, post in enumerate(self._posts, 1) if _is_lost(post)]
        is_ending = any(post.has_got_sigterm and not _is_lost(post) for post in self._posts)
        if len(lost) != 1 or len(self._posts) == 1 or is_ending or time.monotonic() < self._next_check:
            return
        (server,) = lost
        self._next_check = time.monotonic() + _LOST_SECONDS
        if not self._can_spare(server):
            return
        old = self._posts[server - 1]
        name = self._reserves.pop(0) if self._reserves else self._nodes[server % len(self._nodes)]
        post = self._open_post(name, str(server))
        try:
            post.await_ports(_REPLACEMENT_SECONDS)
        except Unavailable as error:
            say(str(error))
            post.stop()
            return
        say(f"moves server {server} from {old.node}, which does not answer, to {name}")
        old.stop()
        self._permits[server].unlink()
        self._directory.replace_data(server)
        self._nodes[server - 1] = name
        self._posts[server - 1] = post
        self._endpoints[server - 1] = self._endpoint_of(post)
        post.launch(self._launch(server))
        self._name_weak_nodes()
        self._publish()

    def _raise_version(self) -> None:
        """All servers have one build. A raise needs each to respond, so it may have to wait for the next start."""
        try:
            ctl.run(self._cluster, "cluster", "raise-version", "--yes")
        except EvershardError as error:
            say(f"cannot raise the cluster version, and tries again at its next start: {error}")

    def _can_spare(self, server: int) -> bool:
        """Whether the other two have all data. One of them may still be rebuilding after an earlier loss."""
        others = {1, 2, 3} - {server}
        try:
            status = ctl.run(self._cluster, "--timeout=3", "status")
        except EvershardError:
            return False
        voters = [
            {one["node"] for one in shard["replicas"] if one["role"] in ("leader", "follower")}
            for shard in status["shards"]
        ]
        return status["cluster"]["meta_leader"] in others and all(others <= one for one in voters)

    def _stop(self) -> None:
        with contextlib.suppress(Superseded):
            self._directory.claim.discard(self._directory.path / "env")
        for post in self._all_posts:
            post.stop()
        deadline = time.monotonic() + node.STOP_SECONDS
        while not all(post.has_ended or (_is_lost(post) and not post.has_got_sigterm) for post in self._posts):
            if time.monotonic() > deadline:
                say(f"a server has not stopped in {node.STOP_SECONDS:g} s")
                return
            time.sleep(0.05)

    def _exchange(self) -> None:
        while not self._stopped.wait(node.BEAT_SECONDS / 2):
            for post in list(self._all_posts):
                post.exchange()

    def _open_post(self, name: str, label: str) -> Post:
        post = Post(self._job, name, label, self._local_disk or str(self._directory.claim.path))
        self._all_posts.append(post)
        return post

    def _host_of(self, name: str) -> str:
        """A job on one node also works if that cannot reach itself at the address that Slurm has."""
        address = self._job.address(name)
        if len(self._job.nodes) == 1:
            try:
                socket.create_server((address, 0)).close()
            except OSError:
                return "127.0.0.1"
        return address

    def _endpoint_of(self, post: Post) -> str:
        return f"https://{self._hosts[post.node]}:{post.port}"

    def _log_of(self, server: int) -> Path:
        return self._directory.path / f"server-{server}.log"

    def _name_weak_nodes(self) -> None:
        for name in set(self._nodes) if len(self._job.nodes) > 1 and len(self._nodes) > 1 else ():
            if self._nodes.count(name) > 1:
                where = "a checkpoint" if self._local_disk else "the state that the other nodes' ranks leave in --dir"
                say(
                    f"{name} has two of the three servers, so they will not survive its loss. The job would then be "
                    f"requeued, and depend on {where}"
                )

    def _publish(self) -> None:
        lines = [f"export {key}={shlex.quote(value)}\n" for key, value in self._client_variables().items()]
        self._directory.claim.publish("env", "".join(lines))
        first = self._posts[0]
        say(f"serves at {','.join(self._endpoints)}")
        say(f"has its dashboard at {self._hosts[first.node]}:{first.port + 1}")

    def _client_variables(self) -> dict[str, str]:
        return {
            "EVERSHARD_ENDPOINTS": ",".join(self._endpoints),
            "EVERSHARD_TLS_CA": str(self._certs / "ca.crt"),
            "EVERSHARD_TOKEN_FILE": str(self._certs / "admin.token"),
        }

    def _create_certificates(self) -> None:
        hosts = set(self._hosts.values())
        words = ["certs", "init", f"--dir={self._certs}", "--days=3650", *(f"--node={host}" for host in hosts)]
        try:
            with ctl.reading(words, "", _LAUNCH_SECONDS) as output:
                while output.line():
                    pass
        except ctl.Failed as failed:
            raise failed.error from None

    def _permit(self, server: int) -> str:
        path = self._permits[server] = self._directory.claim.path / f"permit-{server}-{secrets.token_hex(4)}"
        files.write(path, "")
        return str(path)

    def _launch(self, server: int) -> node.Launch:
        record = self._directory.record
        post = self._posts[server - 1]
        host = self._hosts[post.node]
        interface = "127.0.0.1" if host == "127.0.0.1" and len(self._job.nodes) == 1 else "0.0.0.0"
        flags = {
            "node-id": server,
            "listen": f"{interface}:{post.port}",
            "http": f"{interface}:{post.port + 1}",
            "advertise": self._endpoints[server - 1],
            "peers": ",".join(self._endpoints),
            # This leaves half of the node to the ranks.
            "nodes-on-host": 2 * self._nodes.count(post.node),
            "tls-cert": self._certs / host / "tls.crt",
            "tls-key": self._certs / host / "tls.key",
            "tls-ca": self._certs / "ca.crt",
            "access-file": self._certs / "access.toml",
        }
        is_replacement = server in self._permits
        if record.cluster_id and (is_replacement or not record.is_local):
            flags["cluster-id"] = record.cluster_id
        else:
            flags["bootstrap-shards"] = _SHARDS_PER_SERVER * record.servers
            flags["bootstrap-replicas"] = record.servers
        digest = hashlib.blake2b(os.fsencode(self._directory.path), digest_size=6).hexdigest()
        return node.Launch(
            flags=[f"--{name}={value}" for name, value in flags.items()],
            settings={**self._settings, "EVERSHARD_CHECKPOINT_TARGET": self._directory.recovery_points.as_uri()},
            log=str(self._log_of(server)),
            data=self._local_disk or str(self._directory.data_of(server)),
            local_prefix=f"evershard-{digest}-" if record.is_local else None,
            permit=self._permit(server),
            may_cancel=self._spares > 0,
        )


def _is_lost(post: Post) -> bool:
    return post.has_ended or post.silent_seconds > _LOST_SECONDS
