"""``check_resume`` and ``evershard-chaos run --train`` leave a command's cluster, targets and files alone."""

import os
import random
import shlex
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

import evershard as es
from evershard._sandbox import sandbox
from evershard._sandbox.startup import evershard_test_files as files

NAMES = ["a", "b", "link", "twin", "d", "d/a", "d/e", "d/e/a", "new", "new/a"]
OPERATIONS = [
    "Path(one).write_text('new')",
    "open(one, 'a').write('more')",
    "open(one, 'r+').write('x')",
    "os.write(os.open(one, os.O_WRONLY, dir_fd=os.open('d', os.O_RDONLY)), b'x')",
    "os.truncate(one, 1)",
    "os.remove(one)",
    "os.replace(one, other)",
    "os.link(one, other)",
    "os.symlink(one, other)",
    "os.mkdir(one)",
    "shutil.rmtree(one)",
    "shutil.copy2(one, other)",
    "shutil.move(one, other)",
]
#: Names a cluster and a target in each way, changes files, and leaves a process that goes on writing.
LAUNCH = """
set -e
export EVERSHARD_ENDPOINTS={address}
{ctl} context set real --endpoints {address} --timeout 120
{ctl} cluster init --node 1={address}
{python} -c "import evershard as es; es.connect('{address}', timeout=120).create_table('items', 1)"
{ctl} --context real table show items
until {ctl} --endpoints {address} checkpoint create --to {url}/ --name first; do sleep 1; done
{python} -c "import evershard as es; assert es.connect('{address}', timeout=120).checkpoints('{url}')"
setsid {python} -c "
import os, time
os.remove('gone')
while True: open('best', 'w').write('worse'), open('ready', 'w'), time.sleep(0.01)" &
wait
"""


@pytest.fixture
def guarded(tmp_path_factory, tmp_path):
    """Runs Python code in a sandbox. The result can restore its files."""

    def run(code, **variables):
        root = tmp_path_factory.mktemp("sandbox")
        environment = {**sandbox.create(root, []), **variables}
        done = subprocess.run(
            [sys.executable], input=code, env=environment, cwd=tmp_path, text=True, capture_output=True
        )
        done.restore = files.Journal(str(root)).restore
        return done

    return run


def test_a_file_of_safetensors_is_restored(guarded, tmp_path):
    pytest.importorskip("safetensors")
    (tmp_path / "model.safetensors").write_text("trained")
    done = guarded("from safetensors.numpy import save_file; save_file({}, 'model.safetensors')")
    assert not done.returncode and (tmp_path / "model.safetensors").read_bytes() != b"trained", done.stderr
    done.restore()
    assert (tmp_path / "model.safetensors").read_bytes() == b"trained"


def state(path):
    if path.is_symlink():
        return os.readlink(path)
    found = path.stat()
    return found.st_mode if path.is_dir() else (path.read_text(), found.st_mode, found.st_mtime_ns, found.st_ino)


def test_any_series_of_changes_is_undone(guarded, tmp_path):
    code = ["import contextlib, os, shutil", "from pathlib import Path"]
    for seed in range(150):
        home, draw = tmp_path / str(seed), random.Random(seed).choice
        (home / "d/e").mkdir(parents=True)
        for name in ("a", "b", "d/a", "d/e/a"):
            (home / name).write_text(f"old {name}")
        (home / "a").chmod(0o700)
        (home / "link").symlink_to("d/a")
        os.link(home / "b", home / "twin")
        code.append(f"os.chdir({str(home)!r})")
        for _ in range(16):
            code += [
                f"one, other = {draw(NAMES), draw(NAMES)}",
                f"with contextlib.suppress(OSError): {draw(OPERATIONS)}",
            ]
    before = {path: state(path) for path in tmp_path.rglob("*")}
    done = guarded("\n".join(code))
    assert done.returncode == 0 and not all(map(os.path.lexists, before)), done.stderr
    outcomes = done.restore()
    assert [path for path, outcome in outcomes.items() if outcome == files.FAILED] == []
    assert {path: state(path) for path in before} == before
    assert set(tmp_path.rglob("*")) - set(before) <= set(map(Path, outcomes))


def test_a_rename_is_undone_unless_it_completes_a_new_file(guarded, tmp_path):
    (tmp_path / "out").mkdir()
    (tmp_path / "out/best").write_text("old")
    guarded("import os; os.rename('out', 'bak'); os.system('echo new > part'); os.rename('part', 'cache')").restore()
    assert not (tmp_path / "bak").exists() and (tmp_path / "cache").read_text() == "new\n"


def test_torch_save_is_undone(guarded, tmp_path):
    pytest.importorskip("torch")
    (tmp_path / "best.pt").write_text("old")
    done = guarded("from torch import save; save(1, 'best.pt')")
    assert (tmp_path / "best.pt").read_bytes().startswith(b"PK"), done.stderr
    done.restore()
    assert (tmp_path / "best.pt").read_text() == "old"


def test_the_package_protects_files_if_the_command_replaces_the_path(guarded, tmp_path):
    (tmp_path / "best").write_text("old")
    done = guarded("import evershard, os; os.remove('best')", PYTHONPATH=os.environ.get("PYTHONPATH", ""))
    assert list(done.restore()) == [str(tmp_path / "best")] and (tmp_path / "best").read_text() == "old"


def test_a_real_run_keeps_the_lines_of_a_shared_log(guarded, tmp_path):
    with open(tmp_path / "log", "a", buffering=1) as log:
        done = guarded("print('test', file=open('log', 'a'))")
        log.write("real\n")
        assert "another process" in done.restore()[log.name]
    assert (tmp_path / "log").read_text() == "test\nreal\n"


def test_the_installations_own_sitecustomize_runs(guarded, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("STATUS = 7")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert guarded("import sys; sys.exit(sys.modules['sitecustomize'].STATUS)").returncode == 7


def test_a_package_without_the_redirection_is_refused(guarded, tmp_path):
    (tmp_path / "evershard").mkdir()
    (tmp_path / "evershard/__init__.py").write_text("from evershard import _evershard")
    native = Path(es._evershard.__file__)
    (tmp_path / "evershard" / native.name).symlink_to(native)
    assert "is older than the test" in guarded("import evershard").stderr


@pytest.mark.parametrize("tool", ["check_resume", "chaos"])
def test_an_interrupted_launch_script_has_changed_nothing(binary, tmp_path, tool):
    home, scratch, programs = tmp_path / "home", tmp_path / "scratch é", Path(binary).parent
    home.mkdir(), scratch.mkdir()
    for name in ("best", "gone", "other"):
        (home / name).write_text("old")
    with socket.create_server(("127.0.0.1", 0)) as named:
        address, url = f"http://127.0.0.1:{named.getsockname()[1]}", (home / "target").as_uri()
        launch = [
            "sh",
            "-c",
            LAUNCH.format(address=address, url=url, ctl=programs / "evershardctl", python=sys.executable),
        ]
        command = [sys.executable, "-m", "evershard.check_resume", "--", *launch]
        if tool == "chaos":
            flags = "--tls --faults delay --shards 1 --clients 1 --push-seconds 60 --leader-seconds 60"
            command = [
                programs / "evershard-chaos",
                "run",
                *flags.split(),
                "--out",
                tmp_path,
                "--train",
                shlex.join(launch),
            ]
        environment = {**os.environ, "TMPDIR": str(scratch), "XDG_CONFIG_HOME": str(home)}
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        with subprocess.Popen(command, cwd=home, env=environment, **streams) as process:
            deadline = time.monotonic() + 180
            while not (home / "ready").exists() and process.poll() is None and time.monotonic() < deadline:
                time.sleep(0.02)
            (home / "other").write_text("of the real run")
            process.send_signal(signal.SIGINT)
            output = process.communicate(timeout=180)[0]
        named.setblocking(False)
        with pytest.raises(BlockingIOError):
            named.accept()
    found = {path.name: path.read_text() for path in home.iterdir()}
    assert found == {"best": "old", "gone": "old", "other": "of the real run", "ready": ""}, output
    assert f"restored:\n  {home}/best\n  {home}/gone\nCreated by the script, and kept:\n  {home}/ready\n" in output
    assert "Not protected" in output and not list(scratch.iterdir())
