"""Follows docs/guide/tutorial.md, and compares its result with an undisturbed run in plain PyTorch."""

import contextlib
import multiprocessing
import os
import re
import runpy
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import torch

import evershard as es

PAGE = (Path(__file__).resolve().parents[3] / "docs/guide/tutorial.md").read_text(encoding="utf-8")


def train_plainly(model, batch):
    tables = torch.optim.Adagrad([model.user.weight, model.item.weight], lr=2.0, initial_accumulator_value=0.01)
    optimizers = [tables, torch.optim.Adam(model.tower.parameters(), lr=0.01)]
    schedulers = [torch.optim.lr_scheduler.StepLR(one, 25, 0.8) for one in optimizers]
    for step in range(100):
        user, item, label = map(torch.cat, zip(batch(step, 0), batch(step, 1)))
        model.zero_grad()
        torch.nn.functional.binary_cross_entropy_with_logits(model(user, item), label).backward()
        for one in (*optimizers, *schedulers):
            one.step()
    return model.state_dict()


def run_rank(environment):
    os.environ.update(environment)
    with open(f"rank-{environment['RANK']}.log", "w") as log, contextlib.redirect_stdout(log):
        runpy.run_path("train.py")


def launch(line):
    """Stands in for torchrun, without importing PyTorch again. Returns the last rank's exit code, and the output."""
    variables, count = re.fullmatch(r"(.*)torchrun --nproc-per-node (\d) train.py", line).groups()
    port = sys.modules["evershard.local"].free_ports(1)
    shared = dict(word.split("=") for word in variables.split())
    shared.update(WORLD_SIZE=count, MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), GLOO_SOCKET_IFNAME="lo")
    context = multiprocessing.get_context("forkserver")
    ranks = [context.Process(target=run_rank, args=({**shared, "RANK": str(rank)},)) for rank in range(int(count))]
    for rank in ranks:
        rank.start()
    try:
        ranks[-1].join(120)
        if ranks[-1].exitcode != 0:
            ranks[0].terminate()
        ranks[0].join(120)
    finally:
        for rank in ranks:
            rank.kill()
    return ranks[-1].exitcode, "".join(path.read_text() for path in sorted(Path().glob("rank-*.log")))


def test_the_tutorial(binary, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    for name, code in re.findall(r"^`(\w+\.py)`.*?```python\n(.*?)```", PAGE, re.DOTALL | re.MULTILINE):
        Path(name).write_text(code)
    # frameworks/check_guides.py runs the last command, which starts PyTorch too often for this suite.
    _, crash, resume, checkpoint, export, _ = "".join(re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)).splitlines()

    with es.local(1, 2, "data", durability="memory") as cluster:
        code, before = launch(crash)
        assert code == -signal.SIGKILL and re.findall(r"step (\d+)", before)[:3] == ["0", "20", "40"]
        code, after = launch(resume)
        assert (code, re.findall(r"step (\d+)", after)) == (0, ["60", "80"])

        served = runpy.run_path("serve.py")
        assert capsys.readouterr().out == "[3 3 3 3 3]\n"
        monkeypatch.setenv("EVERSHARD_ENDPOINTS", cluster.endpoints[0])
        monkeypatch.setenv("PATH", str(Path(binary).parent), prepend=os.pathsep)
        for line in (checkpoint, export):
            subprocess.run(line, shell=True, check=True, timeout=120)

    trained, source = served["model"].state_dict(), sys.modules.pop("model")
    torch.testing.assert_close(trained, train_plainly(source.Model(), source.batch), rtol=0, atol=1e-4)
    (exported,) = map(np.load, Path("tables").glob("*.npz"))
    rows = exported["ranking.item.vectors"][np.argsort(exported["ranking.item.ids"])]
    np.testing.assert_array_equal(rows, trained["item.weight"])
