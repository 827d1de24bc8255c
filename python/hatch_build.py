"""Hatchling build hook: compiles the Rust module and programs, and adds stripped copies and notices to the wheel."""

from __future__ import annotations

import contextlib
import os
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin import interface  # type: ignore[import-not-found, unused-ignore]

SERVER_PROGRAMS = ("evershard", "evershard-doctor", "evershard-chaos")
CLIENT_ONLY = os.environ.get("EVERSHARD_WHEEL_CLIENT_ONLY") or "0"
OMITTED = SERVER_PROGRAMS if CLIENT_ONLY == "1" else ()
# The package runs evershardctl to import tables and to read checkpoints.
PROGRAMS = tuple(name for name in (*SERVER_PROGRAMS, "evershardctl") if name not in OMITTED)
# scripts/build.sh names further packages. A separate cargo command would select other features and recompile.
ALSO = os.environ.get("EVERSHARD_WHEEL_ALSO", "").split()
PACKAGES = (*PROGRAMS, "evershard-python", *ALSO)
TARGETS_WITHOUT_ROCKSDB = ("--lib", "--bin=evershardctl", "--bin=evershard-chaos")
# Replaces each omitted program. The installer rewrites the first line, and evershard.binary recognizes the second.
PLACEHOLDER = "#!python\nfrom evershard.binary import run_omitted\n\nrun_omitted({name!r})\n"
# A profile of Cargo.toml. scripts/build.sh chooses `release`.
PROFILE = os.environ.get("EVERSHARD_WHEEL_PROFILE") or "pip"
MODULE = "evershard/_evershard.abi3.so"
NOTICES = "THIRD-PARTY-NOTICES"


@contextlib.contextmanager
def compiling_rocksdb(root: Path) -> Iterator[str]:
    """Compiles RocksDB on the cores that the block leaves idle, and then waits for it. Yields its directory."""
    script = ["bash", "scripts/rocksdb.sh"]
    directory = subprocess.check_output([*script, "--directory"], cwd=root, text=True).strip()

    def in_background() -> None:
        # Not a new session, because Linux may apply priorities only within one.
        os.setpgrp()
        os.nice(19)

    with subprocess.Popen(script, cwd=root, stdout=subprocess.DEVNULL, preexec_fn=in_background) as build:
        try:
            yield directory
            build.wait()
        finally:
            if build.poll() is None:
                os.killpg(build.pid, signal.SIGTERM)
    if build.returncode:
        raise subprocess.CalledProcessError(build.returncode, script)


def conda_rocksdb_variables(root: Path) -> dict[str, str]:
    """Installs conda-forge's RocksDB, and returns the variables that make cargo link it."""
    if not shutil.which("micromamba"):
        sys.exit("EVERSHARD_WHEEL_ROCKSDB=conda-forge needs micromamba on the PATH.")
    command = ["bash", "-c", "source scripts/common.sh && conda_rocksdb"]
    directory = subprocess.check_output(command, cwd=root, text=True).strip()
    flags = f"{os.environ.get('RUSTFLAGS', '')} -Clink-arg=-Wl,-rpath,{directory}"
    return {"ROCKSDB_LIB_DIR": directory, "RUSTFLAGS": flags}


def compile_release(root: Path) -> Path:
    """Runs cargo and returns the directory that holds its output."""
    if sys.platform != "linux":
        sys.exit("Evershard builds only on Linux.")
    if CLIENT_ONLY not in ("0", "1"):
        sys.exit(f"EVERSHARD_WHEEL_CLIENT_ONLY is 1 or 0, not {CLIENT_ONLY!r}.")
    if OMITTED and ALSO:
        sys.exit("`make build` and `make dist` need the server: unset EVERSHARD_WHEEL_CLIENT_ONLY.")
    if subprocess.call(["bash", "scripts/check-tools.sh", "client" if OMITTED else "all"], cwd=root):
        sys.exit(1)
    target = root / (os.environ.get("CARGO_TARGET_DIR") or "target")
    # An abi3 module needs no interpreter. Without one, PyO3 is not recompiled for each environment.
    env = {**os.environ, "CARGO_TARGET_DIR": str(target), "PYO3_NO_PYTHON": "1"}
    # By default, jemalloc also compiles each file to list its symbols, and for an archive that nothing links.
    env["MAKEFLAGS"] = "C_OBJS= C_SYMS="
    config = root / ".cargo/config.toml"
    if config.exists() and b"# Written by make setup." in config.read_bytes():
        # Its flags would put this machine's cache on each program's library path. The variable overrides them.
        env.setdefault("RUSTFLAGS", "")
    cargo = ["cargo", "build", "--profile", PROFILE, "--locked", *(word for name in PACKAGES for word in ("-p", name))]
    rocksdb = None if OMITTED or env.get("ROCKSDB_LIB_DIR") else env.get("EVERSHARD_WHEEL_ROCKSDB") or "source"
    try:
        if rocksdb == "source":
            # With this variable, rustc would copy the archive into a crate. Without it, only the linker reads it.
            env.pop("ROCKSDB_STATIC", None)
            # The server's crate compiles on one core for minutes.
            with compiling_rocksdb(root) as directory:
                env["ROCKSDB_LIB_DIR"] = directory
                subprocess.check_call([*cargo, *TARGETS_WITHOUT_ROCKSDB], cwd=root, env=env)
        elif rocksdb == "conda-forge":
            env.update(conda_rocksdb_variables(root))
        elif rocksdb:
            sys.exit(f"EVERSHARD_WHEEL_ROCKSDB is 'source' or 'conda-forge', not {rocksdb!r}.")
        subprocess.check_call(cargo, cwd=root, env=env)
    except subprocess.CalledProcessError as error:
        sys.exit(f"`{' '.join(error.cmd)}` failed; see above.")
    return target / PROFILE


class CargoHook(interface.BuildHookInterface):  # type: ignore[misc, type-arg, unused-ignore]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        release = compile_release(Path(self.root))
        self._staging = tempfile.TemporaryDirectory(prefix="evershard-wheel-")

        def stripped(name: str) -> str:
            copy = os.path.join(self._staging.name, name)
            # scripts/dist.sh names a server that it has optimized with a profile.
            guided = os.environ.get("EVERSHARD_WHEEL_SERVER") if name == "evershard" else None
            subprocess.check_call(["strip", "-o", copy, guided or release / name])
            return copy

        module = stripped("lib_evershard.so")
        if version == "editable":
            shutil.move(module, Path(self.root, "python", MODULE))
        else:
            build_data["force_include"][module] = MODULE
            notices = os.path.join(self._staging.name, NOTICES)
            command = [sys.executable, "scripts/notices.py", notices, *PROGRAMS, "evershard-python"]
            subprocess.check_call(command, cwd=self.root)
            build_data["force_include"][notices] = f"evershard-{self.metadata.version}.dist-info/licenses/{NOTICES}"
        build_data["shared_scripts"].update({stripped(name): name for name in PROGRAMS})
        for name in OMITTED:
            script = Path(self._staging.name, name)
            script.write_text(PLACEHOLDER.format(name=name))
            script.chmod(0o755)
            build_data["shared_scripts"][str(script)] = name
        # scripts/dist.sh replaces the platform with the manylinux tag that the binaries qualify for.
        build_data.update(pure_python=False, tag=f"cp310-abi3-linux_{platform.machine()}")

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._staging.cleanup()
