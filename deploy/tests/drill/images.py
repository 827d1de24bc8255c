"""Builds the drill's images without a registry."""

from __future__ import annotations

import pathlib
import shutil
import tempfile

from roots import ROOTS, debootstrap, pack, private_libraries
from support import ROOT, run

DEBIAN, BASE, SERVER = (f"evershard-drill:{tag}" for tag in ("debian", "base", "server"))


def build() -> None:
    """BASE is Debian with the libraries of a development build, and SERVER is deploy/Dockerfile on that base."""
    ROOTS.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="evershard-", dir=ROOTS) as directory:
        scratch = pathlib.Path(directory)
        if not run("docker", "images", "--quiet", DEBIAN).stdout:
            debootstrap(ROOTS / "base", "trixie")
            run("tar", "-C", ROOTS / "base", "--exclude=./var/cache/apt/*", "-cf", scratch / "debian.tar", ".")
            run("docker", "import", scratch / "debian.tar", DEBIAN, seconds=900)

        base = scratch / "base"
        (base / "lib").mkdir(parents=True)
        for library in private_libraries():
            shutil.copy(library, base / "lib")
        (base / "Dockerfile").write_text(f"FROM {DEBIAN}\nCOPY lib /usr/local/lib\nRUN /sbin/ldconfig\n")
        run("docker", "build", "--force-rm", "--tag", BASE, base, seconds=900)

        pack(scratch)
        for name in ("LICENSE", ".dockerignore", "deploy/Dockerfile"):
            shutil.copy(ROOT / name, scratch)
        flags = ["--force-rm", f"--build-arg=SERVER_BASE={BASE}", "--target=server"]
        run("docker", "build", *flags, "--tag", SERVER, scratch, seconds=900)
