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
    """The user, environment, entry point and working directory come from `image`, an OCI configuration."""

    limits_memory = True

    def __init__(self, image: dict[str, Any], service: dict[str, Any], directory: pathlib.Path) -> None:
        assert service["network_mode"] == "host" and service["read_only"] and service["cap_drop"] == ["ALL"]
        self._image, self._service, self._directory = image, service, directory
        self._uid, self._gid = map(int, image["User"].split(":"))
        self._environment = image["Env"] + [f"{name}={value}" for name, value in service["environment"].items()]
        self._volume, self._target = directory / "volume", service["volumes"][0]["target"]
        self._process: subprocess.Popen[bytes] | None = None
        self.log, self.memory_limit = directory / "log", int(service["mem_limit"])
        self._volume.mkdir(parents=True)
        # An engine gives a new volume the owner of the image's directory.
        owner = (IMAGE / self._target.lstrip("/")).stat()
        os.chown(self._volume, owner.st_uid, owner.st_gid)

    @abc.abstractmethod
    def _prepare(self, command: list[str]) -> list[str]:
        """The runtime's command line."""

    @abc.abstractmethod
    def _release(self) -> None:
        """Frees what `_prepare` took."""

    def start(self, *command: str) -> None:
        """Starts the service, or `command` in its place."""
        line = self._prepare(list(command) or self._image["Entrypoint"] + self._service["command"])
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
        line += [f"--bind={self._volume}:{self._target}", *(f"--setenv={variable}" for variable in self._environment)]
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
        volume = {"destination": self._target, "type": "bind", "source": str(self._volume), "options": ["bind"]}
        spec["mounts"].append(volume)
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
