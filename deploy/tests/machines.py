"""Hosts that boot Debian's systemd, under systemd-nspawn."""

from __future__ import annotations

import os
import pathlib
import shlex
import subprocess

from hosts import Host, Network
from roots import HOST
from support import run, wait_for


def tracking_cgroups() -> list[pathlib.Path]:
    """This process's groups in the hierarchies that systemd tracks services in."""
    mount = pathlib.Path("/sys/fs/cgroup")
    groups = dict(line.split(":", 2)[1:] for line in pathlib.Path("/proc/self/cgroup").read_text().splitlines())
    mounts = {"": mount}
    if not (mount / "cgroup.procs").exists():
        mounts = {"": mount / "unified", "name=systemd": mount / "systemd"}
    return [path / groups[name].lstrip("/") for name, path in mounts.items() if path.exists()]


class Machine(Host):
    """`shared` is its /mnt/checkpoints."""

    def __init__(self, network: Network, name: str, shared: pathlib.Path) -> None:
        super().__init__(network, name)
        self._shared = shared
        self._nspawn: subprocess.Popen[bytes] | None = None
        # Without a service manager outside, systemd-nspawn takes over the group that it starts in.
        child = f"evershard-test-{os.urandom(4).hex()}"
        self._cgroups = [group / child for group in tracking_cgroups()]
        upper, work = (self.root.with_name(f"{self.root.name}.{suffix}") for suffix in ("upper", "work"))
        self.root.rename(upper)
        for directory in (self.root, work):
            directory.mkdir()
        run("mount", "-t", "overlay", "-o", f"lowerdir={HOST},upperdir={upper},workdir={work}", "overlay", self.root)

    def boot(self) -> None:
        for group in self._cgroups:
            group.mkdir()
        nspawn = ["systemd-nspawn", "--boot", f"--directory={self.root}", f"--machine={self.name}"]
        nspawn += [f"--network-namespace-path=/run/netns/{self.link}", f"--bind={self._shared}:/mnt/checkpoints"]
        nspawn += ["--register=no", "--keep-unit", "--settings=no", "--link-journal=no", "--resolv-conf=off"]
        steps = [f"echo $$ > {shlex.quote(str(group / 'cgroup.procs'))}" for group in self._cgroups]
        script = "\n".join([*steps, shlex.join(["exec", *nspawn, "--console=read-only"])])
        with open(self.log, "a") as log:
            self._nspawn = subprocess.Popen(["sh", "-ec", script], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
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
        for group in self._cgroups:
            for directory, _, _ in os.walk(group, topdown=False):
                os.rmdir(directory)

    def destroy(self) -> None:
        self.power_off()
        super().destroy()
        run("umount", self.root)
