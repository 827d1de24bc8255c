"""The check that precedes a build from source names what is missing, and the command that installs it."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[2] / "scripts/check-tools.sh"


@pytest.fixture
def tools(tmp_path):
    """A directory that is the whole PATH, with stand-ins for a complete tool chain."""
    for name in ("dirname", "sed", "sort"):
        (tmp_path / name).symlink_to(shutil.which(name))
    for name in ("g++", "strip", "flock", "cargo", "rustup", "apt-get"):
        program(tmp_path / name, "exit 0")
    program(tmp_path / "rustc", "echo rustc 1.200.0 '(2030-01-01)'")
    (tmp_path / "libclang-14.so.1").touch()
    return tmp_path


def program(path, body):
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)


def check(tools):
    env = {"PATH": os.fspath(tools), "LIBCLANG_PATH": os.fspath(tools)}
    done = subprocess.run([shutil.which("bash"), SCRIPT], env=env, capture_output=True, text=True, timeout=30)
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
