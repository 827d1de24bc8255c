"""Runs the guides' examples. Blocks marked `python` run, and those marked `py` are fragments."""

import importlib.util
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import evershard as es
import evershard.torch as est

ROOT = Path(__file__).resolve().parents[3]
GUIDES = ROOT / "docs/guide"
PORTED = ROOT / "examples/ported.py"
# These have tests of their own.
ELSEWHERE = {"pytorch", "tutorial", "gpu", "grpc", "long-run"}
# Importing one of these would change the later tests of this process.
TRAINERS = {"accelerate", "pytorch_lightning", "transformers"}
PAGES = [page for page in sorted(GUIDES.glob("*.md")) if page.stem not in ELSEWHERE and "```python" in page.read_text()]


def blocks(page, language="python"):
    return re.findall(rf"```{language}\n(.*?)```", page.read_text(), re.DOTALL)


def run_blocks(codes, names):
    """Leaves out those of `TRAINERS`, and those whose library is missing. frameworks/check_guides.py runs them."""
    for code in codes:
        libraries = re.findall(r"^(?:import|from) (\w+)", code, re.MULTILINE)
        if TRAINERS.isdisjoint(libraries) and all(map(importlib.util.find_spec, libraries)):
            exec(code, names)


@pytest.fixture(scope="module")
def ported(binary):
    """The names of examples/ported.py, which the guides import."""
    spec = importlib.util.spec_from_file_location("ported", PORTED)
    module = importlib.util.module_from_spec(spec)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "ported", module)
        spec.loader.exec_module(module)
        with module.cluster:
            yield vars(module)


def test_the_porting_guide_shows_the_example():
    assert PORTED.read_text().partition('"""\n\n')[2] == blocks(GUIDES / "pytorch.md")[0]


def test_the_rest_of_the_porting_guide(ported):
    run_blocks(blocks(GUIDES / "pytorch.md")[1:], dict(ported))


def without_the_spike(batches, rule, adam, **names):
    """The recipe for a loss spike, in plain PyTorch."""
    torch.manual_seed(0)
    model = names["Model"]()
    tables = [one.weight for one in model.modules() if isinstance(one, (torch.nn.Embedding, torch.nn.EmbeddingBag))]
    layers = [one for one in model.parameters() if one not in set(tables)]
    optimizers = [torch.optim.Adagrad(tables, lr=rule.lr), adam(layers)]
    for step, (user, history, label) in enumerate(batches + batches[:2] + batches[4:] + batches):
        torch.nn.functional.mse_loss(model(user, history), label).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        for one in optimizers:
            one.param_groups[0]["lr"] = one.defaults["lr"] * min((step + 1) / 20, 1) / (1 + (step >= len(batches) + 2))
            one.step(), one.zero_grad()
    return model.state_dict()


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_a_guide_needs_only_the_ported_model(page, ported, binary, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(binary).parent), prepend=os.pathsep)
    names = {}
    run_blocks(blocks(page), names)

    if page.stem == "tables":
        names["cluster"].close()
    if page.stem == "training-loop":
        torch.testing.assert_close(names["repaired"].state_dict(), without_the_spike(**names), atol=1e-4, rtol=0)
    if page.stem == "restarts":
        (script,) = [code for code in blocks(page, "sh") if "checkpoint restore" in code]
        script = script.replace("http://10.0.0.1:7400", names["cluster"].endpoints[0])
        subprocess.run(["sh", "-ec", script], check=True, timeout=120)
        with es.connect(names["cluster"].endpoints, namespace="team") as team:
            assert not torch.equal(est.load(team, "saved", names["Model"]()).user.weight, names["weights"])


def test_the_script_for_a_long_run_trains_and_schedules_backups(ported, binary, tmp_path, monkeypatch):
    url = f"file://{tmp_path}"
    monkeypatch.setenv("EVERSHARD_ENDPOINTS", ",".join(ported["cluster"].endpoints))
    monkeypatch.setenv("EVERSHARD_NAMESPACE", "long-run")
    monkeypatch.setenv("BACKUPS", url)
    (code,) = blocks(GUIDES / "long-run.md")
    names = {}
    exec(code, names)
    names["cluster"].close()
    assert names["run"].step == 60
    shown = subprocess.check_output([Path(binary).with_name("evershardctl"), "job", "show", "ranking"], timeout=60)
    assert f"checkpoints every 600 s to {url}" in shown.decode()


def test_the_readme_of_the_package(binary):
    (code,) = blocks(ROOT / "python/README.md")
    exec(code, {})
