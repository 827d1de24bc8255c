"""The root file systems in $DEPLOY_ROOTS: a Debian host with systemd, and the server image. No registry is used.

scripts/test-deploy.sh runs this file before the tests, which have no route to a Debian mirror.
"""

from __future__ import annotations

import json
import os
import pathlib
import platform
import shutil
import sys
import tarfile
import tempfile
from typing import Any

from support import BIN, ROOT, run

ROOTS = pathlib.Path(os.environ["DEPLOY_ROOTS"]).resolve()
HOST = ROOTS / "host"
IMAGE = ROOTS / "image"
#: The image's OCI configuration under "config", or why there is no image under "skipped" or "failed".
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


def default_spec(bundle: pathlib.Path, root: pathlib.Path) -> dict[str, Any]:
    run("crun", "spec", "--bundle", bundle)
    spec = json.loads((bundle / "config.json").read_text())
    spec["root"]["path"], spec["process"]["terminal"] = str(root), False
    return spec


def crun_error(bundle: pathlib.Path) -> str | None:
    """Why this machine cannot run even a trivial container. Buildah needs crun too, for each RUN."""
    spec = default_spec(bundle, HOST)
    spec["process"]["args"] = ["true"]
    (bundle / "config.json").write_text(json.dumps(spec))
    done = run("crun", "--root", bundle / "state", "run", "--bundle", bundle, bundle.name, check=False, stdin="")
    return f"crun cannot run a container here: {done.stderr.strip()}" if done.returncode else None


def build_image(scratch: pathlib.Path) -> dict[str, Any]:
    def buildah(*arguments: object) -> str:
        storage = ["--root", scratch / "storage", "--runroot", scratch / "run", "--storage-driver=vfs"]
        return run("buildah", *storage, *arguments, seconds=900).stdout.strip()

    debootstrap(ROOTS / "base", "trixie")
    container = buildah("from", "scratch")
    buildah("add", container, ROOTS / "base", "/")
    buildah("commit", "--rm", container, "localhost/base")

    context = scratch / "context"
    context.mkdir()
    pack(context)
    for name in ("LICENSE", ".dockerignore", "deploy/Dockerfile"):
        shutil.copy(ROOT / name, context)
    flags = ["--runtime=crun", "--network=host", "--pull-never", "--build-arg=SERVER_BASE=localhost/base"]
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
        scratch = pathlib.Path(directory)
        try:
            outcome = {"skipped": error} if (error := crun_error(scratch)) else {"config": build_image(scratch)}
        except AssertionError as failure:  # Fails the image's tests, and lets the others run.
            outcome = {"failed": str(failure)}
    OUTCOME.write_text(json.dumps(outcome))


if __name__ == "__main__":
    main()
