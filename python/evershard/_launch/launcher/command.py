"""Tells one command of torchrun from another, by its words and the content of its script."""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import json
import os
import shutil
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from typing import NamedTuple

from torch.distributed.elastic.agent.server.api import WorkerSpec

from evershard.errors import InvalidArgument

_CHUNK_BYTES = 1 << 20


class Command(NamedTuple):
    """What must be equal on all hosts of a launch."""

    #: Of the script and its arguments. Another one makes another launch.
    digest: str = ""
    #: This may change between the starts of a launch.
    layout: str = ""


def describe(spec: WorkerSpec) -> Command:
    """Imported modules, other files, variables and the working directory do not count."""
    layout = f"--nproc-per-node {spec.local_world_size} --role {spec.role}"
    if isinstance(spec.entrypoint, str):
        program = "python" if spec.entrypoint == sys.executable else spec.entrypoint
        files = list(_scripts([program, *map(str, spec.args)])) or _compiled(program, spec.args)
    else:
        program = spec.get_entrypoint_name()
        # The first is that of --run-path.
        is_path = program == "run_script_path"
        module = sys.modules.get(spec.entrypoint.__module__)
        files = [spec.args[0] if is_path else getattr(module, "__file__", None) or ""]
    return Command(_digest_of([program, spec.args, [_digest_of_file(one) for one in files]]), layout)


def refuse_node_rank(spec: WorkerSpec) -> None:
    """torchrun does not pass the flag on. $PET_NODE_RANK is no request, because schedulers set it for every job."""
    flags = sys.argv[1:]
    arguments = list(spec.args)
    while flags and arguments and flags[-1] == arguments.pop():
        flags.pop()
    for flag in flags:
        name = flag.partition("=")[0].replace("_", "-")
        # torchrun accepts abbreviations.
        if name.startswith("--nod") and "--node-rank".startswith(name):
            raise InvalidArgument(
                "--rdzv-backend evershard refuses --node-rank, because any host may get any rank: remove it, and let "
                "the script choose its data by $RANK. Hosts with data of their own need --rdzv-backend static"
            )


def _scripts(words: Sequence[str]) -> Iterator[str]:
    """Wrappers, and then the Python script. Files among its own arguments may be outputs, so they are left out."""
    for at, word in enumerate(words):
        flag = words[at - 1] if at else ""
        path = word if at else shutil.which(word) or word
        if flag == "-m":
            path = _find_module(word)
        if not os.path.isfile(path):
            continue
        if flag in ("-m", "-u") or path.endswith(".py"):
            yield path
            return
        if path.endswith(".sh") or _has_interpreter_line(path):
            yield path


def _compiled(program: str, arguments: Sequence[object]) -> list[str]:
    """An interpreter does not count, because the hosts may have different builds of it."""
    is_interpreter = program == "python" or "-c" in arguments[:1]
    return [] if is_interpreter else [shutil.which(program) or ""]


def _has_interpreter_line(path: str) -> bool:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read(2) == b"#!"
    return False


def _find_module(name: str) -> str:
    """The file that ``python -m`` would run, or "". It imports none of the packages above that."""
    first, *rest = name.split(".")
    with contextlib.suppress(ImportError, ValueError):
        found = PathFinder.find_spec(first, [os.getcwd(), *sys.path]) or importlib.util.find_spec(first)
        for part in [*rest, "__main__"]:
            if found is not None and found.submodule_search_locations is not None:
                found = PathFinder.find_spec(part, list(found.submodule_search_locations))
        return (found and found.origin) or ""
    return ""


def _digest_of_file(path: str) -> str:
    """Empty if the file cannot be read. The ranks then report that."""
    digest = hashlib.blake2b(digest_size=16)
    with contextlib.suppress(OSError), Path(path).open("rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            digest.update(chunk)
        return digest.hexdigest()
    return ""


def _digest_of(value: object) -> str:
    """A function may get any object as an argument. Its text could have an address, so only its type counts."""

    def describe_object(one: object) -> str:
        return str(one) if isinstance(one, os.PathLike) else type(one).__name__

    text = json.dumps(value, default=describe_object, skipkeys=True)
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()
