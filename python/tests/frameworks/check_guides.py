"""The guides' examples that need other frameworks, or take too long for the gate."""

import re
import subprocess
import sys
from pathlib import Path

import forks
import test_guides
from test_guides import GUIDES, ROOT, blocks

ported = test_guides.ported


def test_the_guide_to_frameworks(ported, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = dict(ported)
    for code in blocks(GUIDES / "frameworks.md"):
        exec(code, names)
    assert names["run"].step == 8


def test_the_lightning_example_prints_the_same_digest_after_a_restart(small, tmp_path):
    command = [ROOT / "examples/lightning_job.py", "--endpoints", small.endpoints[0], "--steps", 33]
    first, second = (re.findall("done after .*", forks.run(*command, cwd=tmp_path).stdout) for _ in range(2))
    assert first and first == second


def test_the_tutorials_script_passes_its_check(binary, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    page = GUIDES / "tutorial.md"
    for name, code in zip(["model.py", "train.py"], blocks(page)):
        Path(name).write_text(code)
    Path("data").mkdir()
    Path("data/endpoints").write_text("http://127.0.0.1:1")
    port = sys.modules["evershard.local"].free_ports(1)
    launcher = f"python -m torch.distributed.run --master-addr 127.0.0.1 --master-port {port}"
    words = blocks(page, "sh")[-1].replace("torchrun", launcher).split()
    command = [sys.executable if word == "python" else word for word in words]
    output = subprocess.check_output(command, text=True, timeout=900)
    assert output.splitlines()[-1] == re.search(r"`(Equal: .*?)`", page.read_text())[1]
