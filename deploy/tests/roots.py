"""The root file systems in $DEPLOY_ROOTS: a Debian host with systemd, and the server image. No registry is used.

scripts/test-deploy.sh runs this file before the tests, which have no route to a Debian mirror.
"""

from __future__ import annotations

import json
import os
import pathlib
import platform
import re
import shutil
import sys
import tarfile
import tempfile
from typing import Any

from support import BIN, ROOT, run

ROOTS = pathlib.Path(os.environ["DEPLOY_ROOTS"]).resolve()
HOST = ROOTS / "host"
IMAGE = ROOTS / "image"
#: The image's OCI configuration under "config", or the error of its build under "failed".
OUTCOME = ROOTS / "image.json"


def debootstrap(root: pathlib.Path, suite: str, *flags: str) -> None:
    if not root.exists():
        print(f"installing {suite} into {root} with debootstrap (once)", file=sys.stderr)
        partial = root.with_suffix(".partial")
        run("rm", "-rf", "--one-file-system", partial)
        run("debootstrap", "--force-check-gpg", "--variant=minbase", *flags, suite, partial, seconds=1800)
        partial.rename(root)


def pack(checkout: pathlib.Path) -> None:
    """Writes the binaries under test to dist/, in the layout of the tarball of scripts/dist.sh."""
    name = f"evershard-0-manylinux_2_0_{platform.machine()}"
    (checkout / "dist").mkdir()
    with tarfile.open(checkout / f"dist/{name}.tar.gz", "w:gz", compresslevel=0, dereference=True) as tar:
        for program in ("evershard", "evershardctl", "evershard-doctor"):
            tar.add(BIN / program, f"{name}/{program}")
        tar.addfile(tarfile.TarInfo(f"{name}/THIRD-PARTY-NOTICES"))


def private_libraries() -> list[str]:
    """What a development build loads from outside the system's directories, such as RocksDB. A release has none."""
    paths = re.findall(r"=> (/\S+)", run("ldd", BIN / "evershard").stdout)
    return [path for path in paths if not path.startswith(("/lib", "/usr/lib"))]


def build_image(scratch: pathlib.Path) -> dict[str, Any]:
    def buildah(*arguments: object) -> str:
        storage = ["--root", scratch / "storage", "--runroot", scratch / "run", "--storage-driver=vfs"]
        return run("buildah", *storage, *arguments, seconds=900).stdout.strip()

    debootstrap(ROOTS / "base", "trixie")
    container = buildah("from", "scratch")
    buildah("add", container, ROOTS / "base", "/")
    for library in private_libraries():
        buildah("copy", container, os.path.realpath(library), f"/usr/local/lib/{os.path.basename(library)}")
    buildah("run", "--isolation=chroot", container, "ldconfig")
    buildah("commit", "--rm", container, "localhost/base")

    context = scratch / "context"
    context.mkdir()
    pack(context)
    for name in ("LICENSE", ".dockerignore", "deploy/Dockerfile"):
        shutil.copy(ROOT / name, context)
    # This isolation needs no OCI runtime, and so no particular layout of cgroups.
    flags = ["--isolation=chroot", "--pull-never", "--build-arg=SERVER_BASE=localhost/base"]
    buildah("build", *flags, "--target=server", "--tag=localhost/server", context)
    run("cp", "-a", buildah("mount", buildah("from", "--pull-never", "localhost/server")), IMAGE)
    return json.loads(buildah("inspect", "--type=image", "localhost/server"))["OCIv1"]["config"]


def main() -> None:
    ROOTS.mkdir(parents=True, exist_ok=True)
    # This machine's release has the glibc that the binaries were built for.
    suite = run("sh", "-c", ". /etc/os-release && echo $VERSION_CODENAME").stdout.strip()
    debootstrap(HOST, suite, "--include=systemd,dbus")
    run("rm", "-rf", "--one-file-system", IMAGE, OUTCOME)
    with tempfile.TemporaryDirectory(prefix="evershard-", dir=ROOTS) as directory:
        try:
            outcome = {"config": build_image(pathlib.Path(directory))}
        except AssertionError as failure:  # Fails the image's tests, and lets the others run.
            outcome = {"failed": str(failure)}
    OUTCOME.write_text(json.dumps(outcome))


if __name__ == "__main__":
    main()
