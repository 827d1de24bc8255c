"""Generates scripts from kinds of values and places for them, kills each at random lines, and compares the results.

A failure prints its seed's script. A kind has a first value, a statement that changes it, and a number that shows it.
"""

import random
import signal

import forks
import pytest
from test_run import team  # noqa: F401

# ruff: noqa: F811
#: ``V`` is the place, ``n`` counts the steps, and ``r`` is a generator.
KINDS = {
    "count": ("0", "V += 1", "V"),
    "mean": ("1.0", "V = 0.9 * V + 0.1 / (1 + n)", "V"),
    "flag": ("False", "V = V or n % 5 == 3", "int(V)"),
    "text": ("''", "V = hashlib.sha1(f'{V}{n}'.encode()).hexdigest()", "int(V[:3] or '0', 16)"),
    "bytes": ("b''", "V += bytes([n])", "sum(V)"),
    "date": ("datetime.date(2030, 1, 1)", "V += datetime.timedelta(n)", "V.toordinal()"),
    "list": ("[]", "V.append(n / 7)", "sum(V)"),
    "window": ("collections.deque(maxlen=3)", "V.append((n, str(n)))", "sum(one for one, _ in V)"),
    "set": ("set(range(0, 400, 7))", "V.add(V.pop() + 401)", "next(iter(V))"),
    "counter": ("collections.Counter()", "V[f'{n * 2654435761 % 5:x}Zq{n % 3}'] += n", "V.total() + len(V)"),
    "options": ("{'rate': 1.0, 'name': 'ranker'}", "V['rate'] *= 0.9", "V['rate']"),
    "object": ("Meter()", "V.total += n", "V.total"),
    "objects": ("[]", "V.append(Meter(n)); V[len(V) // 2].total += 1", "sum(one.total for one in V)"),
    "generator": ("random.Random(3)", "V.random()", "V.getstate()[1][-1]"),
    "tensor": ("torch.zeros(3)", "V.data[n % 3] += n", "V.square().sum().item()"),
    "new tensor": ("torch.ones(2000)", "V = V.roll(1) + torch.arange(2000) % (n + 2)", "V[:9].sum().item()"),
    "layer": ("torch.nn.Linear(2, 1)", "V.bias.data += n", "V.bias.item()"),
    "records": ("np.zeros(4, [('seen', 'i8')])", "V['seen'][n % 4] += n", "int(V['seen'] @ np.arange(4))"),
    "shuffled": ("[[at] for at in range(200)]", "r.shuffle(V)", "V[77][0]"),
    "large array": ("np.zeros(400_000)", "V[r.randrange(len(V))] += n", "float(V @ np.arange(len(V)))"),
    "large dict": ("dict.fromkeys(range(90_000), 0)", "V[r.randrange(90_000)] += n", "hash(tuple(V.values())) % 999"),
    "large log": ("[0.5] * 60_000", "V.append(n / 3)", "sum(V)"),
    "large store": ("{at: [at] for at in range(9000)}", "V[r.randrange(9000)].append(n)", "sum(map(sum, V.values()))"),
    "frame": ("pandas.DataFrame({'loss': [0.0]})", "V.loc[n % 4] = n / 2", "float(V['loss'].sum())"),
}
#: ``{}`` is the name.
PLACES = ["{}", "holder.{}", "options['{}']", "model.{}", "Shared.{}"]
MOMENTS = ["before_step", "after_step", "after_step", "epoch_start", "epoch_end"]
SCRIPT = """
import collections, dataclasses, datetime, hashlib, os, random, signal, sys, types
import numpy as np, torch
import evershard as es, evershard.torch as est
{imports}

@dataclasses.dataclass
class Meter:
    total: int = 0

class Shared:
    size = 8

def point(place):
    if f"{{place}} {{run.step}}" == sys.argv[5]:
        os.kill(os.getpid(), signal.SIGKILL)

def train():
    holder, options, r = types.SimpleNamespace(), dict(), random.Random(1)
    {first}
    for epoch in run.epochs(3):
        n = run.step
        {epoch_start}
        point(0)
        for ids in run.batches(data):
            n = run.step
            {before_step}
            point(1)
            (model(ids) - sum([{numbers}]) % 7).square().mean().backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
            {after_step}
            point(2)
        n = run.step
        {epoch_end}
        point(3)
    print([{numbers}], model[1].weight.tolist())

torch.manual_seed(0)
model, data = torch.nn.Sequential(torch.nn.Embedding(24, 2), torch.nn.Linear(2, 1)), torch.arange(24).split(4)
cluster = es.connect(sys.argv[1], namespace=sys.argv[2])
options = dict(local=torch.optim.Adam, directory=sys.argv[3], resident={resident})
with est.Run(cluster, sys.argv[4], model, es.SGD(lr=0.01), **options) as run:
    train()
"""


def generate(dice):
    lines = {moment: ["pass"] for moment in ("first", *MOMENTS)}
    numbers = []
    kinds = dice.sample(sorted(KINDS), 7)
    for number, kind in enumerate(kinds):
        place = dice.choice(PLACES[:3] if kind == "layer" else PLACES).format(f"value{number}")
        first, change, shown = (text.replace("V", place) for text in KINDS[kind])
        lines["first"].append(f"{place} = {first}")
        # Some begin to change late, and some are made again for each epoch.
        lines[dice.choice(MOMENTS)].append(f"if n >= {dice.choice([0, 0, 7])}: {change}")
        if dice.random() < 0.2:
            lines["epoch_start"].insert(0, f"{place} = {first}")
        numbers.append(shown)
    indents = {"first": 4, "epoch_start": 8, "epoch_end": 8}
    parts = {moment: f"\n{' ' * indents.get(moment, 12)}".join(some) for moment, some in lines.items()}
    imports = "import pandas" * ("frame" in kinds)
    return SCRIPT.format(imports=imports, numbers=", ".join(numbers), resident=dice.random() < 0.7, **parts)


def check(team, folder, seed):
    def start(name, kill_at=""):
        return forks.run(folder / "train.py", ",".join(team.endpoints), team.namespace, folder, name, kill_at)

    dice = random.Random(seed)
    print(script := generate(dice))
    (folder / "train.py").write_text(script)
    expected = start("calm")
    assert expected.returncode == 0, expected.stderr
    for step in sorted(dice.sample(range(1, 18), 2)):
        place = dice.choice([0, 3] if step % 6 == 0 else [1, 2])
        killed = start("run", f"{place} {step}")
        assert killed.returncode == -signal.SIGKILL, killed.stderr
    found = start("run")
    assert (found.returncode, found.stdout) == (0, expected.stdout), found.stderr


@pytest.mark.parametrize("seed", range(2))
def test_a_generated_script_restarts_exactly(team, tmp_path, seed):
    check(team, tmp_path, seed)


@pytest.mark.parametrize("seed", range(2, 40))
def test_many_generated_scripts_restart_exactly(team, tmp_path, seed):
    check(team, tmp_path, seed)
