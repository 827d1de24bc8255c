"""The recipes of docs/guide/ray.md under a real Ray Train, and ``check_resume`` beside a running Ray."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import ray_cluster
import torch

import evershard as es
import evershard.torch as est

FILES = 8
SAMPLES = FILES * 40
RECIPE, LEASING = re.findall(
    r"```py\n(.*?)```", (Path(__file__).parents[3] / "docs/guide/ray.md").read_text(), re.DOTALL
)
#: The names that the recipes leave to the reader. Rank 1 kills itself once in a run, after a backward pass.
PREAMBLE = """
import os, signal, uuid
import torch
from torch import nn
from torch.utils.data import DataLoader
import evershard as es
import evershard.torch as est

HOME = {home!r}
data = list(range({samples}))
files = [f"{{HOME}}/part-{{at}}.txt" for at in range({files})]
rule = es.SGD(lr=1.0)
adam = lambda parameters: torch.optim.Adam(parameters, 0.01)

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.counts = nn.Embedding.from_pretrained(torch.zeros({samples}, 1), freeze=False)
        self.layers = nn.Sequential(nn.Embedding({samples}, 4), nn.Dropout(0.2), nn.Linear(4, 1))

    def forward(self, ids):
        return self.layers(ids).square().sum() / 100 - self.counts(ids).sum()

def read(path):
    return map(int, open(path))

def train_step(run, ids):
    (run.model(ids) * run.world_size).backward()
    if run.rank == 1 and run.step == 7 and os.path.exists(kill := f"{{HOME}}/kill-{{os.environ['RUN']}}"):
        os.remove(kill)
        os.kill(os.getpid(), signal.SIGKILL)
    run.optimizer.step()
    run.optimizer.zero_grad()
"""
#: Ray takes long to start its workers, so one fit trains three runs in turn. A restart passes the finished ones.
IN_TURN = """
def train(config):
    for name, recipe in dict(calm=calm, killed=killed, leased=leased).items():
        os.environ["RUN"] = name
        recipe(config)
"""
#: It names the running Ray, and would discard the real run there.
CHECKED = """
import sys, ray

def train(endpoints, steps, launch_id):
    import torch, evershard as es, evershard.torch as est

    model = torch.nn.Embedding.from_pretrained(torch.zeros(1, 1), freeze=False)
    with est.Run(es.connect(endpoints), "real", model, es.SGD(lr=1.0), fresh=True, launch_id=launch_id) as run:
        for ids in run.batches([torch.tensor([0])] * steps):
            (-run.model(ids).sum()).backward()
            run.optimizer.step()
            run.optimizer.zero_grad()

if __name__ == "__main__":
    ray.init("127.0.0.1:6379")
    ray.get(ray.remote(train).remote(sys.argv[1], 3, "check"))
"""


@pytest.fixture(scope="module")
def cluster(binary):
    with ray_cluster.running(), es.local(1, 1) as cluster:
        yield cluster


def replaced(text, *changes):
    for pattern, new in changes:
        text, count = re.subn(pattern, new, text)
        assert count == 1, pattern
    return text


@pytest.fixture(scope="module")
def weights(cluster, tmp_path_factory):
    """Those of each run."""
    home = tmp_path_factory.mktemp("ray")
    for at in range(FILES):
        (home / f"part-{at}.txt").write_text("".join(f"{sample}\n" for sample in range(at, SAMPLES, FILES)))
    for name in ("killed", "leased"):
        (home / f"kill-{name}").touch()
    preamble = PREAMBLE.format(home=str(home), samples=SAMPLES, files=FILES)
    imports, function, driver = RECIPE.split("\n\n\n")
    leasing = replaced(function, ("loader = .*", LEASING.strip()), (", data=loader", ""))
    functions = {"calm": function, "killed": function, "leased": leasing}
    parts = [
        replaced(text, ("def train", f"def {name}"), ('"ranking"', repr(name)), ("256", "16"))
        for name, text in functions.items()
    ]
    driver = replaced(driver, ("http://10.0.0.1:7400", cluster.endpoints[0]))
    (home / "train.py").write_text("\n".join([preamble, imports, *parts, IN_TURN, driver]))
    done = subprocess.run([sys.executable, home / "train.py"], capture_output=True, text=True, timeout=1800)
    output = done.stdout + done.stderr
    assert done.returncode == 0 and not list(home.glob("kill-*")), output
    assert all(re.search(f"run {name!r} continues at step [1-7]", output) for name in ("killed", "leased")), output
    names = {}
    exec(preamble, names)
    return {name: est.materialize(est.load(cluster, name, names["Model"]())).state_dict() for name in functions}


def test_a_killed_worker_changes_no_bit(weights):
    torch.testing.assert_close(weights["killed"], weights["calm"], rtol=0, atol=0)
    assert weights["killed"]["counts.weight"].flatten().tolist() == [2] * SAMPLES


def test_each_sample_of_leased_files_counts_once(weights):
    assert weights["leased"]["counts.weight"].flatten().tolist() == [2] * SAMPLES


def test_check_resume_trains_on_a_ray_of_its_own(cluster, tmp_path):
    names = {"__name__": "real"}
    exec(CHECKED, names)
    names["train"](cluster.endpoints, 50, "real")
    (tmp_path / "train.py").write_text(CHECKED)
    command = [sys.executable, tmp_path / "train.py", cluster.endpoints[0]]
    check = [sys.executable, "-m", "evershard.check_resume", "--steps=2", "--", *command]
    done = subprocess.run(check, capture_output=True, text=True, timeout=3000)
    assert cluster.table("real").pull([0]).tolist() == [[50]]
    assert done.returncode == 0 and "Equal: 2 steps" in done.stdout, done.stdout + done.stderr
