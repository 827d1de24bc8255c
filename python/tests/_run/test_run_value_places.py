"""A stored value returns only to its own place, together with what it depends on, and no secret is in the clear."""

import argparse
import collections
import functools
import importlib
import json
import secrets
import sys
import time
import types
import uuid

import forks
import hosts
import pytest
import torch
from test_run import IDS, team, train  # noqa: F401
from test_run_values import BATCHES, learn, with_weights
from torch.utils.data import DataLoader, Dataset

import evershard as es
from evershard._local_state.snapshot import pack
from evershard._local_state.table import MARKS, StateTable
from evershard._run.values import sealing
from evershard._run.values.encoding import Record
from evershard._run.values.keeping import Values
from evershard._run.values.records import Entry, serialize
from evershard.errors import InexactRestart

# ruff: noqa: F811


def first_scores(run, point):
    with torch.no_grad():
        initial = run.model(IDS).square().mean().item()
        scores = {"history": [run.materialize()(IDS).sum().item()], "patience": 3}
    goal = initial / 2
    for _ in run.epochs(2):
        for ids in run.batches(BATCHES):
            learn(run, ids, 1 / initial), point()
    return initial, goal, scores


def hook_behind_a_flag(run, point):
    def install():
        run.module[2].register_forward_hook(lambda module, inputs, output: 2 * output)

    has_hook = False
    for ids in run.batches(BATCHES * 2):
        if run.step > 0 and not has_hook:
            install()
            has_hook = True
        point(), learn(run, ids)


def counts_by_names_from_the_data(run, point):
    """Each start lists them in another order."""
    names = sorted((f"Xy{at}zW" for at in range(9)), key=lambda _: secrets.randbits(32))
    counts = {name: {"seen": 0} for name in names}
    for ids in run.batches(BATCHES * 2):
        learn(run, ids), point()
        counts[f"Xy{run.step}zW"]["seen"] += run.step
    return sorted((name, one["seen"]) for name, one in counts.items())


class Mined(Dataset):
    def __init__(self):
        self.negatives = {}

    def __len__(self):
        return len(IDS)

    def __getitem__(self, index):
        return index + self.negatives.get(index, [0])[0]


def negatives_of_a_dataset(run, point):
    """Only a dict that reading fills may be dropped as a cache."""
    loader = DataLoader(Mined(), 8)
    for epoch in run.epochs(2):
        for ids in run.batches(loader):
            point(), learn(run, ids)
        loader.dataset.negatives.update({at: [at + epoch] for at in range(400)})


@pytest.mark.parametrize(
    "script", [first_scores, hook_behind_a_flag, counts_by_names_from_the_data, negatives_of_a_dataset]
)
def test_a_value_returns_with_what_it_depends_on(team, tmp_path, script):
    script = with_weights(script)
    assert train(team, tmp_path, "run", script, 4) is None
    assert train(team, tmp_path, "run", script) == train(team, tmp_path, "calm", script)


def test_a_limit_after_a_first_score_may_change(team, tmp_path):
    def script(run, point, count):
        scores = run.model(IDS).detach()
        limit = count * len(scores) // len(IDS)
        for ids in run.batches(BATCHES * 2):
            if run.step >= limit:
                break
            learn(run, ids)
        return run.step

    assert [train(team, tmp_path, "run", functools.partial(script, count=count)) for count in (2, 5)] == [2, 5]


def test_a_restart_that_lacks_a_hook_stops(team, tmp_path):
    def script(run, point):
        for ids in run.batches(BATCHES * 2):
            if run.step == 1:
                run.module[2].weight.register_hook(lambda gradient: gradient / 2)
            point(), learn(run, ids)
        return run.step

    train(team, tmp_path, "run", script, 3)
    with pytest.raises(InexactRestart, match=r"lacks hooks .*before the first loop"):
        train(team, tmp_path, "run", script)
    assert train(team, tmp_path, "run", script, harmless=["hooks"]) == 6


def test_the_path_of_the_best_model_returns(team, tmp_path, monkeypatch):
    def script(run, point):
        path, log = tmp_path / f"{uuid.uuid4()}.pt", tmp_path / f"{uuid.uuid4()}.log"
        for ids in run.batches(BATCHES * 2):
            point(), learn(run, ids), log.touch()
            if run.step == 2:
                torch.save(run.step, path)
        return torch.load(path)

    monkeypatch.setattr(sys, "argv", ["train.py", "--layers", *map(str, range(1000))])
    assert [train(team, tmp_path, "run", script, at) for at in (4, None)] == [None, 2]
    assert len(list(tmp_path.glob("*.log"))) == 2


LIBRARY = """
import torch

class Turns(torch.utils.data.IterableDataset):
    def __init__(self):
        self.passes = 0

    def __iter__(self):
        self.passes += 1
        return iter(torch.arange(24).roll(5 * self.passes))
"""


def test_a_library_continues_its_count_of_passes(team, tmp_path, monkeypatch):
    def script(run, point):
        loader = DataLoader(importlib.import_module("turning_data").Turns(), 8)
        for _ in run.epochs(3):
            for ids in run.batches(loader):
                point(), learn(run, ids)

    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/turning_data.py").write_text(LIBRARY)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    script = with_weights(script)
    assert [train(team, tmp_path, "run", script, at) for at in (4, 3)] == [None, None]
    assert train(team, tmp_path, "run", script) == train(team, tmp_path, "calm", script)
    del sys.modules["turning_data"]


def test_a_changed_flag_stops_and_a_computed_first_value_does_not(team, tmp_path):
    def script(run, point, noise, limit):
        flags, offset = argparse.Namespace(noise=noise, limit=limit), 1000 + secrets.randbits(30)
        for ids in run.batches(BATCHES * 2, limit=flags.limit):
            point(), learn(run, ids)
            flags.noise /= 2
            offset += 1
        return flags.noise

    def start(crash_at=None, **flags):
        return train(team, tmp_path, "run", functools.partial(script, **flags), crash_at)

    start(2, noise=64.0, limit=4)
    with pytest.raises(InexactRestart, match=r"flags.noise, which began as 64.0, but the script now begins with 8.0"):
        start(noise=8.0, limit=4)
    assert start(noise=64.0, limit=5) == 2


EDITED = """
def script(run, point, batches, learn):
    lowest, command = 9, "true"
    for ids in run.batches(batches):
        point(), learn(run, ids)
        lowest = min(lowest, run.step)
        command = "false"
    return lowest, command
"""


def edit(team, folder, text, crash_at=None):
    path, names = folder / f"{uuid.uuid4()}.py", {}
    path.write_text(text)
    exec(compile(text, str(path), "exec"), names)
    return train(team, folder, "run", functools.partial(names["script"], batches=BATCHES, learn=learn), crash_at)


@pytest.mark.parametrize("old, new, message", [("lowest", "best", "renamed to best"), ("= 9,", "= 5,", "began as 9")])
def test_an_edit_of_a_stored_variable_stops(team, tmp_path, old, new, message):
    edit(team, tmp_path, EDITED, 2)
    with pytest.raises(InexactRestart, match=message):
        edit(team, tmp_path, EDITED.replace(old, new))


def test_stored_state_does_not_replace_a_constant(team, tmp_path):
    edit(team, tmp_path, EDITED, 2)
    assert edit(team, tmp_path, EDITED.replace('command = "false"', "")) == (1, "true")


def test_values_in_the_forms_of_release_0_10_return(team, tmp_path, monkeypatch):
    """A log with a blob, a key by its position, and a text by the label of a first value."""

    def script(run, point):
        losses, counts, host, url = [], {"Xy1zW": 0, "Xy2zW": {"seen": 0}}, "db.invalid", ""
        for ids in run.batches(BATCHES):
            point(), learn(run, ids)
            if not ids.numel():
                url = host
        return losses, counts, url

    def frames(earlier, *items):
        packed = [Record(json.dumps(some)).packed() for some in items]
        return pack((earlier, [*map(len, packed)], b"".join(packed)))

    def state_dict(values):
        blob = StateTable(team, "run").put(MARKS, "earlier", 0, frames([], [1, 2], [3]))
        log = frames([list(blob)], [4])
        records = {
            ("script(1)", "losses"): Record(json.dumps(["log", [0, len(log)], [5]]), log),
            ("script(1).counts", "#0"): Record("6"),
            ("script(1).counts.#1", "seen"): Record("7"),
            ("script(1)", "url"): Record('["text",["https://",["script(1).host"]]]'),
        }
        entries = [Entry(json.dumps([*place, place[1]]), 1, record) for place, record in records.items()]
        facts = '{"rank":0,"ranks":1,"generators":{}}'
        return {"entries": serialize(entries), "marks": b"", "facts": facts, "blobs": "[]", "reads_ahead": False}

    with monkeypatch.context() as patch:
        patch.setattr(Values, "state_dict", state_dict)
        train(team, tmp_path, "run", script, 1)
    expected = ([1, 2, 3, 4, 5], {"Xy1zW": 6, "Xy2zW": {"seen": 7}}, "https://db.invalid")
    assert train(team, tmp_path, "run", script) == expected


RANKS = """
import sys, torch
import evershard as es, evershard.torch as est

endpoints, namespace, directory, epochs, *harmless = sys.argv[1:]
model, samples, steps = torch.nn.Embedding(4, 1), 0, 0
cluster = es.connect(endpoints, namespace=namespace)
with est.Run(cluster, "run", model, es.SGD(lr=0.1), directory=directory, harmless=harmless) as run:
    for epoch in run.epochs(int(epochs)):
        for ids in run.batches([torch.arange(4)]):
            run.model(ids).sum().backward()
            run.optimizer.step()
            samples += len(ids)
            steps += 1
    total = torch.tensor([samples])
    if torch.distributed.is_initialized():
        torch.distributed.all_reduce(total)
assert steps == int(epochs)
"""


def test_a_sum_over_the_ranks_stops_a_resize(team, tmp_path):
    def start(ranks, *arguments):
        place = {"WORLD_SIZE": str(ranks), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(hosts.free_port())}
        arguments = [tmp_path / "train.py", ",".join(team.endpoints), team.namespace, tmp_path, *arguments]
        return forks.run_together(arguments, [{**place, "RANK": str(rank)} for rank in range(ranks)])[0]

    (tmp_path / "train.py").write_text(RANKS)
    assert (done := start(1, 1)).returncode == 0, done.stderr
    assert "the sum of samples over them would be wrong" in start(2, 2).stderr
    assert (done := start(2, 2, "samples")).returncode == 0, done.stderr


@pytest.mark.parametrize(
    "text, is_name, is_plain",
    [
        ("val/loss_top10", True, False),
        ("0.25", True, True),
        ("2030-01-31T08:20:00.123456+00:00", False, True),
        ("Thu Jan 31 08:20:00 2030", False, True),
        ("493817", False, False),
        ("hf_QxTzLmWnRb", False, False),
        ("3fa85f6457174562b3fc", False, False),
    ],
)
def test_only_keys_numbers_and_times_stay_plain(text, is_name, is_plain):
    assert (sealing.is_name(text), sealing.is_plain(text)) == (is_name, is_plain)


PASSWORD = "Crocus77"


def with_texts(run, point, token="", files=None):
    session = types.SimpleNamespace(url="", signature=b"", began="", uses={token: 0}, users=collections.Counter())
    for ids in run.batches(BATCHES):
        point(), learn(run, ids)
        session.url, session.signature = f"postgresql://trainer:{PASSWORD}@db/{run.step}", token.encode()
        session.began = session.began or time.strftime("%Y-%m-%d", time.gmtime(2e9))
        session.uses[token] += 1
        session.users.update(f"{token}{run.step}.{at}" for at in range(1000))
        if files is not None:
            files()
    return session


def test_text_returns_and_is_not_stored_in_the_clear(team, tmp_path):
    def read():
        stored.extend(path.read_bytes() for path in tmp_path.glob("*/*"))

    token, stored = f"x{secrets.token_hex(16)}", []
    script = functools.partial(with_texts, token=token, files=read)
    train(team, tmp_path, "run", script, 2, harmless=["stored"], resident=False)
    assert any(b"2033-05-18" in data for data in stored)
    assert not any(secret.encode() in data for data in stored for secret in (token, PASSWORD))
    assert train(team, tmp_path, "run", script, harmless=["stored"]) == train(team, tmp_path, "calm", script)


@pytest.mark.parametrize("has_key_file", [False, True])
def test_a_restore_into_another_cluster_needs_the_key_for_text(tmp_path, monkeypatch, has_key_file):
    if has_key_file:
        (tmp_path / "text.key").write_text(secrets.token_hex(32))
        monkeypatch.setenv(sealing.VARIABLE, str(tmp_path / "text.key"))
    url = (tmp_path / "checkpoints").as_uri()
    with es.local(nodes=1, shards=1) as cluster:
        train(cluster, tmp_path / "first", "run", with_texts, 2)
        cluster.checkpoint(url, "second-step")
    with es.local(nodes=1, shards=1) as cluster:
        cluster.restore(url, "second-step")
        if has_key_file:
            assert train(cluster, tmp_path / "second", "run", with_texts).uses == {"": 3}
            return
        with pytest.raises(InexactRestart, match=r"could not keep session.url .*key of another cluster"):
            train(cluster, tmp_path / "second", "run", with_texts)
        assert train(cluster, tmp_path / "second", "run", with_texts, accept=["values"]).uses == {"": 3}
