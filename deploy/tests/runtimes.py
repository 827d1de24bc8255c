"""A service of the Compose file as a container of the server image, on the host's network, without an engine."""

from __future__ import annotations

import abc
import json
import os
import pathlib
import subprocess
from typing import Any

import cgroups
from machines import NSPAWN
from roots import IMAGE
from support import run


class Container(abc.ABC):
    """The user, environment, entry point and working directory come from `image`, an OCI configuration.

    The volumes are in `volumes`, beside `directory`, where other containers share them.
    """

    limits_memory = True

    def __init__(self, image: dict[str, Any], service: dict[str, Any], directory: pathlib.Path) -> None:
        assert service["network_mode"] == "host" and service["read_only"] and service["cap_drop"] == ["ALL"]
        self._image, self._service, self._directory = image, service, directory
        self._uid, self._gid = map(int, image["User"].split(":"))
        variables = service.get("environment", {})
        self._environment = image["Env"] + [f"{name}={value}" for name, value in variables.items()]
        self._mounts = [
            (directory.parent / "volumes" / volume["source"], volume["target"], volume.get("read_only", False))
            for volume in service["volumes"]
        ]
        self._process: subprocess.Popen[bytes] | None = None
        self.log, self.memory_limit = directory / "log", int(service["mem_limit"])
        directory.mkdir()
        for source, target, is_read_only in self._mounts:
            # An engine creates a missing mount point, and gives a new volume the owner of the image's directory.
            point = IMAGE / target.lstrip("/")
            point.mkdir(exist_ok=True)
            if not is_read_only:
                source.mkdir(parents=True)
                os.chown(source, point.stat().st_uid, point.stat().st_gid)

    @abc.abstractmethod
    def _prepare(self, command: list[str]) -> list[str]:
        """The runtime's command line."""

    @abc.abstractmethod
    def _release(self) -> None:
        """Frees what `_prepare` took."""

    def start(self, *command: str) -> None:
        """Starts the service, or `command` in its place."""
        entrypoint = self._service.get("entrypoint") or self._image["Entrypoint"]
        line = self._prepare(list(command) or entrypoint + self._service["command"])
        with open(self.log, "a") as log:
            self._process = subprocess.Popen(line, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def pids(self) -> list[int]:
        """The container's first process, while it runs."""
        return list(map(int, run("pgrep", "--parent", self._process.pid, check=False).stdout.split()))

    def wait(self) -> int:
        code, self._process = self._process.wait(60), None
        self._release()
        return code

    def stop(self, signal: int) -> int:
        for pid in self.pids():
            os.kill(pid, signal)
        return self.wait()

    def remove(self) -> None:
        if self._process:
            self.stop(9)


class Nspawn(Container):
    limits_memory = cgroups.MEMORY.exists()

    def _prepare(self, command: list[str]) -> list[str]:
        self._cgroup = cgroups.Cgroup(self.memory_limit)
        line = [*NSPAWN, f"--directory={IMAGE}", f"--machine={self._directory.name}", "--read-only", "--quiet"]
        line += ["--timezone=off", "--console=pipe", "--no-new-privileges=yes", f"--chdir={self._image['WorkingDir']}"]
        line += [f"--bind{'-ro' * is_read_only}={source}:{target}" for source, target, is_read_only in self._mounts]
        line += [f"--setenv={variable}" for variable in self._environment]
        # --user takes only users that the image's /etc/passwd lists.
        line += ["setpriv", f"--reuid={self._uid}", f"--regid={self._gid}", "--clear-groups", "--bounding-set=-all"]
        return self._cgroup.wrap([*line, *command])

    def _release(self) -> None:
        self._cgroup.remove()


class Crun(Container):
    def _prepare(self, command: list[str]) -> list[str]:
        config = self._directory / "config.json"
        config.unlink(missing_ok=True)
        run("crun", "spec", "--bundle", self._directory)
        spec = json.loads(config.read_text())
        spec["root"] = {"path": str(IMAGE), "readonly": True}
        for source, target, is_read_only in self._mounts:
            options = ["bind", "ro" if is_read_only else "rw"]
            spec["mounts"].append({"destination": target, "type": "bind", "source": str(source), "options": options})
        spec["linux"]["namespaces"] = [kind for kind in spec["linux"]["namespaces"] if kind["type"] != "network"]
        spec["linux"]["resources"]["memory"] = {"limit": self.memory_limit, "swap": self.memory_limit}
        spec["process"] |= {
            "args": command,
            "env": self._environment,
            "cwd": self._image["WorkingDir"],
            "user": {"uid": self._uid, "gid": self._gid},
            "capabilities": {},
            "rlimits": [],
            "terminal": False,
        }
        config.write_text(json.dumps(spec))
        return ["crun", "run", "--bundle", str(self._directory), f"evershard-test-{self._directory.name}"]

    def _release(self) -> None:
        run("crun", "delete", "--force", f"evershard-test-{self._directory.name}", check=False)
