"""Keeps a tested command from starting work that does not inherit its environment, and so would use the real cluster.

A launcher such as ``ssh`` is refused, whether a shell finds it on ``PATH`` or Python starts it by any path. Ray gets a
private instance instead. Run as a program, this checks the launcher's command line in its arguments.
"""

from __future__ import annotations

import functools
import os
import re
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, NoReturn

#: The launchers that the user vouches for, separated by commas.
ALLOWED = "EVERSHARD_TEST_ALLOW"
#: A file in the sandbox with the latest refusal, which the command may have hidden.
REFUSAL = "refusal"
EVENTS = frozenset({"subprocess.Popen", "os.exec", "os.posix_spawn", "os.system"})

_ABOUT = r"(--help|--version|-V)$"
_CONTAINERS = r"(images?|info|inspect|login|logs|ps|pull|version)\b"
_KUBERNETES = r"((-n|--namespace|--context) \S+ |-\S+=\S+ )*(config|cp|describe|get|logs|port-forward|version)\b"
_SCHEDULERS = "aprun at batch bsub condor_submit flux jsrun qrsh qsub salloc sbatch sky srun systemd-run"
#: Each launcher, with a pattern for the arguments with which it starts no script.
_LAUNCHERS = {
    **dict.fromkeys([*_SCHEDULERS.split(), "clush", "docker-compose", "pdsh", "rsh"], _ABOUT),
    **dict.fromkeys(["docker", "nerdctl", "podman"], _CONTAINERS),
    **dict.fromkeys(["kubectl", "oc"], _KUBERNETES),
    "helm": r"(get|list|status|template|version)\b",
    "ray": r"status\b|start\b.* --head\b",
    "ssh": r"-[GN] |.* (rsync --server|git-upload-pack|git-lfs-authenticate) ",
    "tmux": r"(display|list|show)\b",
}
_SANDBOX = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))


def write_shims(sandbox: str, directory: str) -> None:
    """Fills a directory for the start of ``PATH``. A launcher that is not installed stays absent."""
    import shlex
    import shutil

    check = [sys.executable, "-I", "-S", os.path.join(sandbox, "startup", os.path.basename(__file__))]
    for name in _LAUNCHERS:
        if (found := shutil.which(name)) is not None:
            program = shlex.quote(os.path.abspath(found))
            with open(os.path.join(directory, name), "w") as shim:
                shim.write(f'#!/bin/sh\n{shlex.join(check)} {program} "$@" && exec {program} "$@"\n')
                os.fchmod(shim.fileno(), 0o755)


def check(command: Sequence[Any], sandbox: str = _SANDBOX) -> None:
    """Raises PermissionError if the command begins with a launcher, or has the path of one, also in shell code."""
    words = [word for argument in command for word in re.findall(r"[^\s;&|()'\"]+", os.fsdecode(argument))]
    for at, word in enumerate(words):
        name = os.path.basename(word)
        if name in _LAUNCHERS and (at == 0 or "/" in word) and _is_program(word):
            arguments = " ".join(words[at + 1 :])
            if not re.match(f"{_ABOUT}|{_LAUNCHERS[name]}", arguments) and not _is_allowed(name):
                _refuse(name, sandbox)


def before(event: str, arguments: tuple[Any, ...]) -> None:
    """Takes one of the audit `EVENTS`."""
    check(arguments if event == "os.system" else [arguments[0], *arguments[1][1:]])


def _is_program(word: str) -> bool:
    import shutil

    return shutil.which(word) is not None


def _is_allowed(launcher: str) -> bool:
    return launcher in os.environ.get(ALLOWED, "").split(",")


def _refuse(launcher: str, sandbox: str) -> NoReturn:
    text = (
        f"the test does not run {launcher}, because a script that it starts would use the real cluster. Test the "
        f"script itself, on the host where it trains. If {launcher} starts nothing that uses Evershard, set "
        f"{ALLOWED}={launcher}"
    )
    with open(os.path.join(sandbox, REFUSAL), "w") as file:
        file.write(text)
    raise PermissionError(text)


def _keep_ray_private(ray: ModuleType) -> None:
    """The workers of a running Ray have its environment. Those of a new one have this process's."""
    original = ray.init

    @functools.wraps(original)
    def init(address: str | None = None, *rest: Any, **options: Any) -> Any:
        return original("local", *rest, **options)

    vars(ray)["init"] = init


def _refuse_ray(*_: Any, **__: Any) -> NoReturn:
    _refuse("ray", _SANDBOX)


#: What to change in a module once it is imported. Ray has two more ways into a running cluster.
_PATCHES: dict[str, Callable[[ModuleType], None]] = {
    "ray": _keep_ray_private,
    "ray.util.client_connect": lambda module: setattr(module, "connect", _refuse_ray),
    "ray.dashboard.modules.job.sdk": lambda module: setattr(module.JobSubmissionClient, "submit_job", _refuse_ray),
}


class _PatchingLoader:
    def __init__(self, loader: Any):
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        _patch(module)


class _PatchingFinder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in _PATCHES:
            return None
        finders = (one for one in sys.meta_path if one is not self and hasattr(one, "find_spec"))
        spec = next(filter(None, (one.find_spec(name, path, target) for one in finders)), None)
        if spec is not None and spec.loader is not None:
            spec.loader = _PatchingLoader(spec.loader)  # type: ignore[assignment]
        return spec


def _patch(module: ModuleType) -> None:
    # A script may have a module of its own that is named ray.
    if module.__name__ != "ray" or hasattr(module, "init"):
        _PATCHES[module.__name__](module)


def patch_ray() -> None:
    """Lasts until the process ends."""
    if not _is_allowed("ray"):
        sys.meta_path.insert(0, _PatchingFinder())
        for name in _PATCHES.keys() & sys.modules.keys():
            _patch(sys.modules[name])


if __name__ == "__main__":
    try:
        check(sys.argv[1:])
    except PermissionError as error:
        sys.exit(str(error))
