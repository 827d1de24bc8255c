"""Under ``check_resume``, no launcher takes a script to its real cluster. launchers/ has the real Slurm and Ray."""

import os
import socket
import subprocess
import sys

import pytest

from evershard._sandbox import sandbox
from evershard._sandbox.startup import evershard_test_launchers as launchers

PROGRAMS = ["docker", "kubectl", "ray", "sbatch", "srun", "ssh"]
#: It has the entry points of Ray, and says which address it would join.
RAY = {
    "__init__.py": "import ray.util.client_connect\ndef init(address=None, **options): print(address, options)",
    "util/client_connect.py": "def connect(address): print(address)",
    "dashboard/modules/job/sdk.py": "class JobSubmissionClient:\n    def submit_job(self): print('submitted')",
}


@pytest.fixture
def ran(tmp_path, monkeypatch):
    """Installs stand-ins for the launchers. The result lists the command lines that they got."""
    log = tmp_path / "ran"
    log.touch()
    for name in PROGRAMS:
        (tmp_path / name).write_text(f'#!/bin/sh\necho {name} "$@" >> {log}\n')
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    return lambda: log.read_text().splitlines()


@pytest.fixture
def guarded(ran, tmp_path_factory):
    environment = sandbox.create(tmp_path_factory.mktemp("a sandbox"), [])

    def run(*command, cwd=None, **variables):
        return subprocess.run(command, env={**environment, **variables}, cwd=cwd, text=True, capture_output=True)

    return run


@pytest.mark.parametrize(
    "line",
    [
        "ssh host python train.py",
        "srun --export=NONE python train.py",
        "sbatch job.sh",
        "kubectl -n get apply -f job.yaml",
        "docker run image",
        "ray job submit -- python train.py",
        "ray stop",
    ],
)
def test_a_shell_cannot_start_a_launcher(guarded, ran, line):
    done = guarded("sh", "-c", line)
    assert done.returncode == 1 and f"the test does not run {line.split()[0]}" in done.stderr and not ran()


def test_python_cannot_start_a_launcher_by_its_path(guarded, ran, tmp_path):
    calls = [
        "subprocess.run([srun, 'x'])",
        "subprocess.run(['srun', 'x'], env={'PATH': os.path.dirname(srun)})",
        "subprocess.run(['timeout', '9', pathlib.Path(srun), 'x'])",
        "subprocess.run(f'cd /;{srun} x', shell=True)",
        "os.system(f'{srun} x')",
        "os.posix_spawn(srun, [srun, 'x'], {})",
        "os.execv(srun, ['other', 'x'])",
    ]
    code = f"import os, pathlib, subprocess\nsrun = {str(tmp_path / 'srun')!r}\n"
    code += "".join(f"try: {call}\nexcept PermissionError: print('refused')\n" for call in calls)
    assert guarded(sys.executable, "-c", code).stdout.split() == ["refused"] * len(calls) and not ran()


def test_uses_that_start_no_script_still_work(guarded, ran):
    lines = ["ssh host rsync --server . data", "kubectl -n ml get secret", "docker inspect image", "srun --version"]
    assert guarded("sh", "-ec", "\n".join([*lines, "echo srun x"])).returncode == 0
    assert guarded("sh", "-c", "docker run redis", **{launchers.ALLOWED: "ssh,docker"}).returncode == 0
    assert ran() == [*lines, "docker run redis"]
    assert guarded("sh", "-c", "command -v condor_submit").returncode


def test_a_script_joins_no_running_ray(guarded, tmp_path_factory):
    home = tmp_path_factory.mktemp("site")
    for name, text in RAY.items():
        (home / "ray" / name).parent.mkdir(parents=True, exist_ok=True)
        (home / "ray" / name).write_text(text)
    code = "from ray import init; init(); init('auto'); init(address='ray://head:10001', namespace='a')"
    assert guarded(sys.executable, "-c", code, cwd=home).stdout == "local {}\nlocal {}\nlocal {'namespace': 'a'}\n"
    for code in (
        "import ray; ray.util.client_connect.connect('head')",
        "from ray.dashboard.modules.job.sdk import JobSubmissionClient as C; C().submit_job()",
    ):
        done = guarded(sys.executable, "-c", code, cwd=home)
        assert not done.stdout and "the test does not run ray" in done.stderr


@pytest.mark.parametrize("way", ["path", "hidden", "cleared", "cleared ctl"])
def test_the_check_says_why_it_refuses(binary, ran, tmp_path, way):
    with socket.create_server(("127.0.0.1", 0)) as real:
        code = f"import evershard as es; es.connect('http://127.0.0.1:{real.getsockname()[1]}', connect_timeout=1)"
        cleared = ["env", "-i", f"PYTHONPATH={os.environ.get('PYTHONPATH', '')}", sys.executable, "-c", code]
        ctl = ["env", "-i", f"{binary}ctl", f"--endpoints=http://127.0.0.1:{real.getsockname()[1]}", "job", "list"]
        command, words = {
            "cleared ctl": (["sh", "-c", '"$@" || exit 1', "-", *ctl], "would use the real cluster: pass the env"),
            "path": ([tmp_path / "ssh", "host", "train"], "the test does not run ssh"),
            "hidden": (["sh", "-c", "sbatch job.sh 2> /dev/null; true"], "the test does not run sbatch"),
            "cleared": (["sh", "-c", '"$@" || exit 1', "-", *cleared], "would use the real cluster: pass the env"),
        }[way]
        check = [sys.executable, "-m", "evershard.check_resume", "--", *command]
        done = subprocess.run(check, text=True, capture_output=True, timeout=300)
        real.setblocking(False)
        with pytest.raises(BlockingIOError):
            real.accept()
    assert done.returncode == 2 and words in done.stderr and not ran(), done.stderr
