"""Hosts that boot Debian's systemd, under systemd-nspawn."""

from __future__ import annotations

import pathlib
import subprocess

from cgroups import Cgroup
from hosts import Host, Network
from roots import HOST
from support import run, wait_for

NSPAWN = ["systemd-nspawn", "--register=no", "--keep-unit", "--settings=no", "--link-journal=no", "--resolv-conf=off"]


class Machine(Host):
    """`shared` is its /mnt/checkpoints."""

    def __init__(self, network: Network, name: str, shared: pathlib.Path) -> None:
        super().__init__(network, name)
        self._shared = shared
        self._nspawn: subprocess.Popen[bytes] | None = None
        upper, work = (self.root.with_name(f"{self.root.name}.{suffix}") for suffix in ("upper", "work"))
        self.root.rename(upper)
        for directory in (self.root, work):
            directory.mkdir()
        run("mount", "-t", "overlay", "-o", f"lowerdir={HOST},upperdir={upper},workdir={work}", "overlay", self.root)

    def boot(self) -> None:
        self._cgroup = Cgroup()
        nspawn = [*NSPAWN, "--boot", f"--directory={self.root}", f"--machine={self.name}", "--console=read-only"]
        nspawn += [f"--network-namespace-path=/run/netns/{self.link}", f"--bind={self._shared}:/mnt/checkpoints"]
        with open(self.log, "a") as log:
            self._nspawn = subprocess.Popen(self._cgroup.wrap(nspawn), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        wait_for(f"{self.name} to boot", self._has_booted)

    def _has_booted(self) -> bool:
        assert self._nspawn.poll() is None, self.log.read_text()
        state = run(*self.shell(), "systemctl is-system-running", check=False).stdout.strip()
        return state in ("running", "degraded")

    def shell(self) -> list[str]:
        """Runs one more argument as root in the machine, like ssh."""
        children = run("pgrep", "--parent", self._nspawn.pid, "--exact", "systemd", check=False).stdout.split()
        if not children:
            return ["false"]
        environment = ["env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin"]
        return ["nsenter", "--all", f"--target={children[0]}", *environment, "sh", "-c"]

    def run(self, script: str) -> str:
        return run(*self.shell(), script).stdout.strip()

    def power_off(self) -> None:
        if self._nspawn:
            self._nspawn.terminate()  # An orderly shutdown.
            self._nspawn.wait(120)
            self._cgroup.remove()

    def destroy(self) -> None:
        self.power_off()
        super().destroy()
        run("umount", self.root)
