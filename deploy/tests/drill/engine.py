"""Containers on a private Docker network, and what can happen to them."""

from __future__ import annotations

import contextlib
import ipaddress
import itertools
import pathlib
import secrets

from support import run


def docker(*arguments: object) -> str:
    return run("docker", *arguments).stdout.strip()


class Network:
    """Has no route out. `cleanup` removes it with its containers and volumes, and leaves their output in `logs`."""

    def __init__(self, cleanup: contextlib.ExitStack, logs: pathlib.Path) -> None:
        self.name, self.cleanup, self.logs = f"evershard-drill-{secrets.token_hex(3)}", cleanup, logs
        # The engine finds a free subnet, but accepts fixed addresses only in one that it was given.
        docker("network", "create", "--internal", self.name)
        subnet = docker("network", "inspect", "--format={{(index .IPAM.Config 0).Subnet}}", self.name)
        docker("network", "rm", self.name)
        docker("network", "create", "--internal", "--subnet", subnet, self.name)
        cleanup.callback(docker, "network", "rm", self.name)
        self.addresses = itertools.islice(ipaddress.ip_network(subnet).hosts(), 1, None)


class Host:
    """A name on the network. Each container that takes it has a new address and its own /dev/shm."""

    def __init__(self, network: Network, name: str, arguments: list[str], volume_at: str | None = None) -> None:
        self.name, self._network, self._arguments = name, network, arguments
        self._id, self._exists = f"{network.name}-{name}", False
        if volume_at:
            self._arguments = [f"--volume={self._id}:{volume_at}", *arguments]
            network.cleanup.callback(self.remove_volume)
        network.cleanup.callback(self.remove)
        self.create()

    def create(self) -> None:
        self._address = next(self._network.addresses)
        flags = [f"--name={self._id}", f"--hostname={self.name}", f"--network-alias={self.name}"]
        # The name of a missing host is not passed on to the machine's name servers.
        flags += [f"--network={self._network.name}", f"--ip={self._address}", "--dns=127.0.0.1", "--dns-search=."]
        flags += ["--restart=on-failure", "--init", "--user=10001:10001", "--read-only", "--tmpfs=/tmp"]
        docker("create", "--pull=never", "--cap-drop=ALL", *flags, *self._arguments)
        self._exists = True
        docker("start", self._id)

    def execute(self, *command: str) -> str:
        """The command's output, even if it fails."""
        return run("docker", "exec", self._id, *command, check=False).stdout

    def inspect(self, field: str) -> str:
        return docker("inspect", "--format={{." + field + "}}", self._id)

    def last_output(self, lines: int) -> str:
        return run("sh", "-c", 'docker logs --tail "$1" "$0" 2>&1', self._id, lines).stdout

    def kill(self) -> None:
        """SIGKILL for the main process, and so for all. `docker kill` would turn the restart policy off."""
        self.execute("sh", "-c", "kill -KILL $(cat /proc/1/task/1/children)")

    def stop(self) -> None:
        docker("stop", "-t", 60, self._id)

    def pause(self) -> None:
        docker("pause", self._id)

    def unpause(self) -> None:
        docker("unpause", self._id)

    def disconnect(self) -> None:
        docker("network", "disconnect", self._network.name, self._id)

    def connect(self) -> None:
        docker("network", "connect", f"--ip={self._address}", f"--alias={self.name}", self._network.name, self._id)

    def remove(self) -> None:
        if self._exists:
            log = self._network.logs / f"{self.name}.log"
            run("sh", "-c", 'docker logs --timestamps "$0" >> "$1" 2>&1', self._id, log, check=False)
            docker("rm", "--force", self._id)
            self._exists = False

    def remove_volume(self) -> None:
        docker("volume", "rm", "--force", self._id)
