"""Stand-ins for the images of deploy/Dockerfile, with their user and variables, made without a registry.

They contain almost nothing. The runtime mounts the host's /usr, Python and a copy of Evershard into every container.
"""

import compileall
import hashlib
import importlib.util
import json
import os
import pathlib
import platform
import re
import shutil
import sys
import tarfile

from support import BIN, ROOT, run

VERSION = re.search(r'(?m)^version = "(.*)"', (ROOT / "Cargo.toml").read_text())[1]
REGISTRY = "localhost"
SERVER = f"{REGISTRY}/evershard:{VERSION}"
WORKER = f"{REGISTRY}/evershard-worker:{VERSION}"
#: The server and package of $PREVIOUS_RELEASE, or else of this tree.
PREVIOUS_SERVER = f"{REGISTRY}/evershard:previous"
PREVIOUS_WORKER = f"{REGISTRY}/evershard-worker:previous"
PAUSE = f"{REGISTRY}/pause:1"
ALL = [SERVER, WORKER, PREVIOUS_SERVER, PREVIOUS_WORKER, PAUSE]
RUNTIME_SPEC = "runtime-spec.json"


def libraries(program):
    return [pathlib.Path(path) for path in re.findall(r"(/\S+) \(0x", run("ldd", program).stdout)]


def copy_release(programs, package, target):
    """A copy does not change during a test, and lies outside /tmp, which a pod may mount over."""
    (target / "bin").mkdir(parents=True)
    for name in ("evershard", "evershardctl"):
        shutil.copy(programs / name, target / "bin")
    shutil.copytree(package, target / "evershard", ignore=shutil.ignore_patterns("__pycache__"))
    # torchrun finds the rendezvous backend through these.
    for module in package.parent.glob("_evershard*.py"):
        shutil.copy(module, target)
    for metadata in package.parent.glob("evershard*.dist-info"):
        shutil.copytree(metadata, target / metadata.name)
    compileall.compile_dir(target, quiet=1)


def mounts(scratch):
    """What the containers get from the host, by the path inside them."""
    releases = scratch / "releases"
    copy_release(BIN, pathlib.Path(importlib.util.find_spec("evershard").origin).parent, releases / "current")
    if previous := os.environ.get("PREVIOUS_RELEASE"):
        copy_release(pathlib.Path(previous, "bin"), pathlib.Path(previous, "evershard"), releases / "previous")
    else:
        (releases / "previous").symlink_to("current")
    found = {"/usr": "/usr", "/opt/releases": releases, "/opt/python": sys.base_prefix}
    for name in ("torch", "numpy"):
        site = pathlib.Path(importlib.util.find_spec(name).origin).parents[1]
        if not site.is_relative_to(sys.base_prefix):
            found[f"/opt/{name}"] = site
    # A development build loads RocksDB from the cache.
    for program in releases.glob("*/bin/evershard"):
        for library in libraries(program):
            if not library.resolve().is_relative_to("/usr"):
                found[str(library.parent)] = library.parent
    return found


def write_runtime_spec(scratch):
    spec = json.loads(run("ctr", "oci", "spec").stdout)
    spec["process"].pop("rlimits")
    for target, source in mounts(scratch).items():
        spec["mounts"].append({"type": "bind", "source": str(source), "destination": target, "options": ["bind", "ro"]})
    (scratch / RUNTIME_SPEC).write_text(json.dumps(spec))


def write_files(root):
    for directory in ("etc", "opt/bin", "opt/evershard", "tmp", "usr/bin"):
        (root / directory).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    for name in ("bin", "lib", "lib64"):
        (root / "usr" / name).mkdir(exist_ok=True)
        (root / name).symlink_to(f"usr/{name}")
    (root / "etc/nsswitch.conf").write_text("hosts: files dns\n")
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
    # A pod's sandbox gets no mounts, so its two programs are in the image.
    for program in ("/bin/sh", "/bin/sleep"):
        for file in [pathlib.Path(program), *libraries(program)]:
            copy = root / file.relative_to("/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)
    interpreter = pathlib.Path(sys.executable).resolve().relative_to(pathlib.Path(sys.base_prefix).resolve())
    (root / "opt/bin/python").symlink_to("/opt/python" / interpreter)
    (root / "opt/bin/torchrun").write_text('#!/bin/sh\nexec python -m torch.distributed.run "$@"\n')
    (root / "opt/bin/torchrun").chmod(0o755)
    for script in (ROOT / "examples/torchrun_job.py", *(ROOT / "deploy/tests/kube/scripts").glob("*.py")):
        shutil.copy(script, root / "opt/evershard")


def settings():
    """The configuration of each image."""
    # Like Kubernetes' pause program, this shell collects the orphans of a pod that shares its processes.
    found = {PAUSE: {"Entrypoint": ["/bin/sh", "-c", "while :; do /bin/sleep 1d & wait; done"]}}
    for release, server, worker in (("current", SERVER, WORKER), ("previous", PREVIOUS_SERVER, PREVIOUS_WORKER)):
        path = f"PATH=/opt/releases/{release}/bin:/opt/bin:/usr/bin"
        packages = f"PYTHONPATH=/opt/releases/{release}:/opt/torch:/opt/numpy"
        found[server] = {"Env": [path], "WorkingDir": "/var/lib/evershard", "Volumes": {"/var/lib/evershard": {}}}
        found[worker] = {"Env": [path, packages, "USER=evershard", "HOME=/tmp", "OMP_NUM_THREADS=1"]}
    return found


def build(scratch):
    """Writes images.tar, in the format of `docker save`, and the runtime's specification with the mounts."""
    write_runtime_spec(scratch)
    write_files(scratch / "image")
    archive = scratch / "archive"
    archive.mkdir()
    with tarfile.open(archive / "layer.tar", "w") as layer:
        layer.add(scratch / "image", ".")
    digest = hashlib.sha256((archive / "layer.tar").read_bytes()).hexdigest()
    common = {
        "os": "linux",
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    manifest = []
    for number, (name, config) in enumerate(settings().items()):
        (archive / f"{number}.json").write_text(json.dumps(common | {"config": config | {"User": "10001:10001"}}))
        manifest.append({"RepoTags": [name], "Config": f"{number}.json", "Layers": ["layer.tar"]})
    (archive / "manifest.json").write_text(json.dumps(manifest))
    with tarfile.open(scratch / "images.tar", "w") as tar:
        for file in archive.iterdir():
            tar.add(file, file.name)
