"""A build from source names the tools that are missing, and a client-only one leaves the server out."""

import importlib.metadata
import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import evershard as es
from evershard import ctl
from evershard.binary import find_server

ROOT = Path(__file__).resolve().parents[3]
SCRIPT = ROOT / "scripts/check-tools.sh"
SLEEP = shutil.which("sleep")


@pytest.fixture
def tools(tmp_path):
    """A directory that is the whole PATH, with stand-ins for a complete tool chain."""
    for name in ("dirname", "sed", "sort"):
        (tmp_path / name).symlink_to(shutil.which(name))
    for name in ("cc", "g++", "strip", "flock", "cargo", "rustup", "apt-get"):
        program(tmp_path / name, "exit 0")
    program(tmp_path / "rustc", "echo rustc 1.200.0 '(2030-01-01)'")
    (tmp_path / "libclang-14.so.1").touch()
    return tmp_path


def program(path, body):
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)


def check(tools, *words):
    env = {"PATH": os.fspath(tools), "LIBCLANG_PATH": os.fspath(tools)}
    command = [shutil.which("bash"), SCRIPT, *words]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=30)
    assert (done.returncode == 0) == (done.stderr == "")
    return done.stderr


def test_a_complete_tool_chain_passes(tools):
    assert check(tools) == ""


def test_one_command_installs_all_missing_packages(tools):
    (tools / "g++").unlink()
    # Clang's C++ library has a similar name, but bindgen cannot use it.
    (tools / "libclang-14.so.1").rename(tools / "libclang-cpp.so.14")
    assert "sudo apt-get install g++ libclang-dev\n" in check(tools)
    (tools / "apt-get").rename(tools / "dnf")
    assert "sudo dnf install gcc-c++ clang-devel\n" in check(tools)


def test_old_compilers_are_named(tools):
    program(tools / "g++", "exit 1")
    program(tools / "rustc", "echo rustc 1.63.0")
    message = check(tools)
    assert "does not compile C++20" in message
    assert "Rust 1.63.0 is older than" in message
    assert "rustup update" in message


def test_missing_rust_is_named(tools):
    (tools / "cargo").unlink()
    assert "https://sh.rustup.rs" in check(tools)


def test_a_client_needs_a_c_compiler(tools):
    for name in ("cc", "g++", "flock", "libclang-14.so.1"):
        (tools / name).unlink()
    assert "sudo apt-get install gcc libc6-dev\n" in check(tools, "client")


@pytest.fixture
def install(tools, monkeypatch):
    """Runs the build hook with a mock cargo, and puts the wheel's scripts on the PATH. Returns the built packages."""
    root, scripts = tools / "checkout", tools / "installed"
    for directory in (root / "scripts", root / "target/pip", scripts):
        directory.mkdir(parents=True)
    shutil.copy(SCRIPT, root / "scripts")
    shutil.copy(ROOT / "Cargo.toml", root)
    (root / "scripts/notices.py").touch()
    program(root / "scripts/rocksdb.sh", "echo rocksdb >> built")
    program(tools / "strip", f'{shutil.which("cp")} "$3" "$2"')
    program(
        tools / "cargo",
        'for word; do case $word in evershard*) echo $word >> built; echo > target/pip/$word;; esac; done\n'
        "echo > target/pip/lib_evershard.so",
    )
    (tools / "bash").symlink_to(shutil.which("bash"))
    for name in list(os.environ):
        if name.startswith(("EVERSHARD_", "ROCKSDB_", "CARGO_")) or name in ("CC", "CXX", "RUSTC"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", f"{scripts}:{tools}")
    monkeypatch.setenv("LIBCLANG_PATH", str(tools))
    plugin = SimpleNamespace(interface=SimpleNamespace(BuildHookInterface=SimpleNamespace))
    monkeypatch.setitem(sys.modules, "hatchling.builders.hooks.plugin", plugin)
    # Hides the servers of the environment that runs the tests.
    monkeypatch.setattr(importlib.metadata, "distributions", lambda **_: [])
    monkeypatch.setattr("sys.prefix", str(tools / "venv"))

    def run(**variables):
        for name, value in variables.items():
            monkeypatch.setenv(f"EVERSHARD_WHEEL_{name}", value)
        module = runpy.run_path(str(ROOT / "python/hatch_build.py"))
        hook = module["CargoHook"](root=root, metadata=SimpleNamespace(version="1"))
        data = {"force_include": {}, "shared_scripts": {}}
        hook.initialize("standard", data)
        for source, name in data["shared_scripts"].items():
            (scripts / name).write_text(Path(source).read_text().replace("#!python", f"#!{sys.executable}"))
            (scripts / name).chmod(0o755)
        hook.finalize("standard", data, "")
        return set((root / "built").read_text().split())

    return run


def test_the_default_install_has_the_server(install, tools):
    programs = {"evershard", "evershardctl", "evershard-doctor", "evershard-chaos"}
    assert install() == {"rocksdb", "evershard-python", *programs}
    assert find_server() == str(tools / "installed/evershard")


def test_a_package_does_not_get_the_flags_of_make_setup(install, tools, monkeypatch):
    root = tools / "checkout"
    for name in ("common.sh", "rustc.sh", "setup-cargo.sh"):
        shutil.copy(ROOT / "scripts" / name, root / "scripts")
    program(root / "scripts/rocksdb.sh", "echo rocksdb")
    program(tools / "cargo", f'echo "${{RUSTFLAGS-unset}}" > flags\n{(tools / "cargo").read_text()}')
    monkeypatch.delenv("RUSTFLAGS", raising=False)
    install()
    assert (root / "flags").read_text() == "unset\n"
    env = {"PATH": os.defpath, "HOME": str(tools), "ROCKSDB_STATIC": "1"}
    subprocess.run([root / "scripts/setup-cargo.sh"], env=env, check=True, timeout=60)
    install()
    assert (root / "flags").read_text() == "\n"


def test_only_the_tested_rust_gets_llvm_passes_and_clippy(tools):
    def expand(words):
        command = ["bash", "-c", f"source scripts/common.sh; echo {words}"]
        env = {**os.environ, "RUSTC": str(tools / "rustc")}
        return subprocess.check_output(command, cwd=ROOT, env=env, text=True, timeout=60).strip()

    options = ("${TESTING[*]}", "${WORKSPACE[*]}")
    assert [expand(words).count("rustc.sh") for words in options] == [0, 0]
    program(tools / "rustc", f"echo rustc {expand('$TESTED_RUST')}.1")
    assert [expand(words).count("rustc.sh") for words in options] == [1, 1]


def until(condition):
    return f"for _ in {'x ' * 600}; do {condition} && break; {SLEEP} 0.1; done; {condition} || exit 9"


def test_rocksdb_compiles_beside_the_libraries_and_before_the_programs(install, tools):
    rocksdb = f"[ $1 ] && exit; echo > started; {until('[ -e libraries ]')}; {SLEEP} 0.2; echo > archive"
    program(tools / "checkout/scripts/rocksdb.sh", rocksdb)
    libraries = f"{until('[ -e started ]')}; echo > libraries"
    order = f'case "$*" in *--lib*) {libraries};; build*) [ -e archive ] || exit 1; esac'
    program(tools / "cargo", f"{order}\n{(tools / 'cargo').read_text()}")
    assert "evershard" in install()


def test_a_failure_of_either_compiler_ends_the_install(install, tools):
    script = tools / "checkout/scripts/rocksdb.sh"
    program(script, "[ $1 ]")
    with pytest.raises(SystemExit, match=r"rocksdb\.sh` failed"):
        install()
    program(script, f"[ $1 ] && exit; echo > started; {SLEEP} 60; echo > archive")
    program(tools / "cargo", f"{until('[ -e started ]')}; exit 1")
    with pytest.raises(SystemExit, match=r"`cargo build .* failed"):
        install()
    assert not (tools / "checkout/archive").exists()


def test_a_client_only_install_says_how_to_get_a_server(install, tools, monkeypatch):
    for name in ("g++", "flock", "libclang-14.so.1"):
        (tools / name).unlink()
    assert install(CLIENT_ONLY="1") == {"evershard-python", "evershardctl"}
    assert ctl._program() == str(tools / "installed/evershardctl")
    with pytest.raises(es.InvalidArgument, match="without EVERSHARD_WHEEL_CLIENT_ONLY"):
        es.local()
    monkeypatch.setattr(os, "execv", lambda path, _: pytest.fail(f"ran {path}"))
    for name in ("evershard", "evershard-doctor", "evershard-chaos"):
        with pytest.raises(SystemExit, match=f"without the program `{name}`"):
            runpy.run_path(str(tools / "installed" / name))


def test_a_placeholder_hides_no_program(install, tools, monkeypatch):
    install(CLIENT_ONLY="1")
    program(tools / "evershard", "exit 0")
    program(tools / "evershard-doctor", 'echo "$1"; exit 7')
    assert find_server() == str(tools / "evershard")
    monkeypatch.setenv("EVERSHARD_BIN", find_server())
    done = subprocess.run(["evershard-doctor", "a b"], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (7, "a b\n")


@pytest.mark.parametrize("variables", [{"CLIENT_ONLY": "yes"}, {"CLIENT_ONLY": "1", "ALSO": "evershard-bench"}])
def test_an_unclear_choice_builds_nothing(install, tools, variables):
    with pytest.raises(SystemExit, match="EVERSHARD_WHEEL_CLIENT_ONLY"):
        install(**variables)
    assert not (tools / "checkout/built").exists()
