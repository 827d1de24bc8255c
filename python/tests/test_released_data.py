"""Data written by each release opens intact, and training continues with bit-identical results.

Each archive in released/ holds the data directories of three nodes killed with SIGKILL, a base and an incremental
checkpoint, and the values that the release computed. That of 0.1.0 also has a log archive and row counts. That of
0.1.1 has neither, but a shard was split between its checkpoints. That of 0.2.0 has both, and a second namespace.
That of 0.3.0 adds a job that trains on a stream, with the local state of `est.resume`. Those from 0.4.0
on add an `est.Run` that stopped in the middle of an epoch, and those from 0.9.0 on a run with frozen layers.
Those from 0.10.0 on add a run that `fresh=True` has set aside, and the runs' recovery points.

To record a release, use its own build, never a later one, and add it to RELEASES:

    release=$EVERSHARD_CACHE/release-COMMIT    # built by scripts/test-upgrade.sh
    PYTHONPATH=$release EVERSHARD_BIN=$release/bin/evershard python python/tests/test_released_data.py VERSION
"""

import functools
import itertools
import json
import lzma
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path

import numpy as np
import pytest
import torch

import evershard as es
import evershard.torch as est

FIXTURES = Path(__file__).parent / "released"
RELEASES = ["0.1.0", "0.1.1", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0"]
# Data directories store the nodes' addresses, so only one test can open them at a time. No other test uses these ports.
BASE_PORT = 16400  # The nodes of earlier releases start at 16700 to 19700, in steps of 300.
FLAGS = ["--log-segment-bytes", str(1 << 20)]
IDS = np.array([0, 2**64 - 1, *range(1, 200)], np.uint64)
#: Large enough to be stored once, instead of with each step.
FROZEN = (torch.arange(1100 * 1024) % 251).float()
TABLES = {
    "adam": {"optimizer": es.Adam(lr=0.01), "initializer": es.Normal(std=0.1)},
    "ftrl": {"optimizer": es.FTRL(lr=0.1)},
    "ruled": {
        "optimizer": es.Adagrad(lr=0.1),
        "admission": es.Admission(filter_freq=3),
        "eviction": es.Eviction(max_rows=10_000),
    },
}


def train(cluster, steps):
    """Continues the job from its stored cursor. Returns the row counts and the bits of every value."""
    tables, dense = [cluster.table(name) for name in TABLES], cluster.tensor("dense")
    with cluster.job("job", workers=1, staleness=0).worker(0) as worker:
        first = int(worker.cursor or 0)
        for step in range(first, first + steps):
            ids = IDS[step % 3 :: 2]
            grads = ((np.arange(len(ids) * 4).reshape(-1, 4) * (step + 1)) % 17 - 8).astype("f4") / 8
            for table in tables:
                worker.push(table, ids, grads)
            worker.push(dense, grads[:5])
            worker.tick(cursor=b"%d" % (step + 1))
    values = np.concatenate([*(table.pull(IDS) for table in tables), dense.pull()])
    return np.append([table.size() for table in tables], values.view(np.uint32))


def train_namespace(cluster):
    """Takes a step on a 16-bit table in another namespace. Returns the bits of its rows."""
    with es.connect(cluster.endpoints, namespace="team") as team:
        table = team.create_table("half", 4, es.SparseAdam(lr=0.01), es.Normal(std=0.1), dtype="bf16")
        with team.job("job", workers=1, staleness=0).worker(0) as worker:
            worker.push(table, IDS, np.full((len(IDS), 4), 0.25))
            worker.tick()
        return table.pull(IDS).view(np.uint32)


class Numbers:
    """A stream and its reader. Event n is at offset n."""

    identity = "numbers"

    def open(self):
        self.offsets = {}
        return self

    def partitions(self):
        return {"all": (0, 100)}

    def assign(self, offsets):
        self.offsets = dict(offsets)

    def read(self, count):
        events = list(range(self.offsets.get("all", 100), 100)[:count])
        if events:
            self.offsets["all"] += len(events)
        return events, dict(self.offsets)

    def close(self):
        pass


def train_online(cluster):
    """Takes two steps on the stream. Returns the first step, a local weight and its momentum, and a table's rows."""
    layer = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(layer.weight)
    optimizer = torch.optim.SGD(layer.parameters(), lr=1.0, momentum=0.5)
    table = cluster.create_table("events", 1, es.SGD(lr=1.0), es.Zeros())
    # The directory is empty, so the state comes from the cluster.
    with tempfile.TemporaryDirectory() as copies, cluster.job("online", workers=1, staleness=0).worker(0) as worker:
        first = est.resume(worker, layer, optimizer, directory=copies)
        for events in itertools.islice(es.Stream(Numbers(), 2).batches(worker), 2):
            worker.push(table, events, -np.ones((2, 1)))
            layer.weight.grad = torch.full((1, 1), float(sum(events)))
            optimizer.step()
            worker.tick()
    momentum = optimizer.state[layer.weight]["momentum_buffer"]
    return first, layer.weight.item(), momentum.item(), table.pull(np.arange(14)).ravel().tolist()


def assert_continues_online(cluster):
    weight = momentum = 0.0
    for step in range(6):
        momentum = momentum / 2 + 4 * step + 1
        weight -= momentum
    assert train_online(cluster) == (4, weight, momentum, [1] * 12 + [0] * 2)


def train_run(cluster, until=None, name="run", fresh=False):
    """Continues three epochs of four batches. Returns the steps that it took, and the weights.

    All values are small multiples of a power of two, so they do not depend on PyTorch's kernels.
    """
    model = torch.nn.ModuleDict({"rows": torch.nn.Embedding(8, 2), "head": torch.nn.Linear(2, 1)})
    for parameter in model.parameters():
        torch.nn.init.ones_(parameter)
    data, steps = [torch.arange(first, first + 3) for first in range(4)], []
    local = functools.partial(torch.optim.SGD, lr=1.0, momentum=0.5)
    options = {"sums": "bf16", "harmless": ["steps"], "fresh": fresh}
    with (
        tempfile.TemporaryDirectory() as copies,
        est.Run(cluster, name, model, es.SGD(lr=1.0), local=local, directory=copies, **options) as run,
    ):
        scheduler = torch.optim.lr_scheduler.StepLR(run.optimizer, 1, 0.5)
        for epoch in run.epochs(3):
            for ids in run.batches(data):
                if run.step == until:
                    return steps, None
                steps.append((run.step, epoch, int(ids[0])))
                run.optimizer.zero_grad()
                (run.model["rows"](ids).sum() + run.model["head"](ids[:2].float())).backward()
                run.optimizer.step()
            scheduler.step()
        return steps, torch.cat([value.flatten() for value in run.materialize().state_dict().values()]).numpy()


def assert_continues_run(cluster, released, name="run", first=6):
    steps, weights = train_run(cluster, name=name)
    assert steps == [(step, *divmod(step, 4)) for step in range(first, 12)]
    np.testing.assert_array_equal(weights, np.load(released / "run.npy"))


def train_beside_frozen_layers(cluster, frozen, epochs):
    """Takes a step in each epoch that is left. Returns the model. In a new run, its frozen layer is `frozen`."""
    model = torch.nn.ModuleDict({"rows": torch.nn.Embedding(8, 2), "head": torch.nn.Linear(2, 1, bias=False)})
    for parameter in model.parameters():
        torch.nn.init.zeros_(parameter)
    model.frozen = torch.nn.Parameter(frozen.clone(), requires_grad=False)
    local = functools.partial(torch.optim.SGD, lr=1.0)
    with (
        tempfile.TemporaryDirectory() as copies,
        est.Run(cluster, "frozen", model, es.SGD(lr=1.0), local=local, directory=copies) as run,
    ):
        for _ in run.epochs(epochs):
            for ids in run.batches([torch.arange(8)]):
                run.optimizer.zero_grad()
                (run.model["rows"](ids).sum() + run.model["head"].weight.sum()).backward()
                run.optimizer.step()
        return run.materialize()


def assert_continues_beside_frozen_layers(cluster):
    model = train_beside_frozen_layers(cluster, torch.zeros_like(FROZEN), epochs=5)
    assert torch.equal(model.frozen, FROZEN)
    assert (model["rows"].weight == -5).all() and (model["head"].weight == -5).all()


@pytest.fixture(params=RELEASES)
def released(request, binary, tmp_path):
    # A minimal Debian has no xz program.
    archive = lzma.decompress((FIXTURES / f"{request.param}.tar.xz").read_bytes())
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive, check=True)
    return tmp_path


def assert_continues(cluster, released):
    for steps, name in ((0, "stored.npy"), (3, "continued.npy")):
        actual, expected = train(cluster, steps), np.load(released / name)
        if expected.dtype == np.float32:  # Values without row counts.
            actual, expected = actual[len(TABLES) :], expected.view(np.uint32).ravel()
        np.testing.assert_array_equal(actual, expected)


def test_data_directories(released):
    with es.local(dir=released / "cluster", server_args=FLAGS) as cluster:
        assert cluster.routing()["cluster_version"] >= 15
        assert_continues(cluster, released)
        if (released / "namespace.npy").exists():
            np.testing.assert_array_equal(train_namespace(cluster), np.load(released / "namespace.npy"))


def test_an_incremental_checkpoint(released):
    with es.local(1, 3, server_args=FLAGS) as cluster:
        cluster.restore((released / "checkpoints").as_uri(), "increment")
        assert_continues(cluster, released)


@pytest.mark.parametrize("released", RELEASES[RELEASES.index("0.3.0") :], indirect=True)
def test_local_state_and_stream_offsets(released):
    with es.local(dir=released / "cluster", server_args=FLAGS) as cluster:
        assert_continues_online(cluster)
    with es.local(1, 3, server_args=FLAGS) as cluster:
        cluster.restore((released / "checkpoints").as_uri(), "increment")
        assert_continues_online(cluster)


@pytest.mark.parametrize("released", RELEASES[RELEASES.index("0.4.0") :], indirect=True)
def test_a_run_in_the_middle_of_an_epoch(released):
    with es.local(dir=released / "cluster", server_args=FLAGS) as cluster:
        assert_continues_run(cluster, released)
    with es.local(1, 3, server_args=FLAGS) as cluster:
        cluster.restore((released / "checkpoints").as_uri(), "increment")
        assert_continues_run(cluster, released)


@pytest.mark.parametrize("released", RELEASES[RELEASES.index("0.9.0") :], indirect=True)
def test_frozen_layers_that_were_stored_once(released):
    with es.local(dir=released / "cluster", server_args=FLAGS) as cluster:
        assert_continues_beside_frozen_layers(cluster)
    with es.local(1, 3, server_args=FLAGS) as cluster:
        cluster.restore((released / "checkpoints").as_uri(), "increment")
        assert_continues_beside_frozen_layers(cluster)


@pytest.mark.parametrize("released", RELEASES[RELEASES.index("0.10.0") :], indirect=True)
def test_a_discarded_run_and_a_recovery_point(released):
    with es.local(dir=released / "cluster", server_args=FLAGS) as cluster:
        cluster.bring_back("twice")
        assert_continues_run(cluster, released, "twice", first=5)
        cluster.rewind("run", before_step=6)
        assert_continues_run(cluster, released, first=1)


@pytest.mark.parametrize("released", [one for one in RELEASES if one != "0.1.1"], indirect=True)
def test_a_base_checkpoint_and_the_log_archive(binary, released):
    with es.local(1, 2, server_args=FLAGS) as cluster:
        checkpoints = (released / "checkpoints").as_uri()
        command = [Path(binary).with_name("evershardctl"), "--endpoints", cluster.endpoints[0], "checkpoint", "replay"]
        command += ["base", "--from", checkpoints, "--to-step", "job:5", "--as", "replayed"]
        subprocess.run(command, check=True, timeout=120)
        cluster.restore(checkpoints, "replayed")
        assert_continues(cluster, released)


def without_text_logs(member):
    name = Path(member.name).name
    return None if member.isfile() and (name in ("log", "dev.log", "pid") or name.startswith("LOG")) else member


def record(work, version):
    with es.local(1, 1) as undisturbed:
        np.save(work / "run.npy", train_run(undisturbed)[1])
    checkpoints = (work / "checkpoints").as_uri()
    flags = [*FLAGS, "--archive", checkpoints, "--archive-interval-ms", "100"]
    with es.local(3, 2, work / "cluster", base_port=BASE_PORT, server_args=flags) as cluster:
        for name, definition in TABLES.items():
            cluster.create_table(name, dim=4, **definition)
        cluster.create_tensor("dense", (5, 4), optimizer=es.SGD(lr=0.1, momentum=0.9))
        train(cluster, 3)
        train_online(cluster)
        train_beside_frozen_layers(cluster, FROZEN, epochs=3)
        cluster.checkpoint(checkpoints, "base")
        time.sleep(12)  # Every replica flushes. After the restart none does, so the changes stay in the log.
    with es.local(dir=work / "cluster", server_args=[*flags, "--flush-interval-ms", "3600000"]) as cluster:
        cluster.table("adam").remove(IDS[5:9])
        cluster.table("adam").push(IDS[20:30], np.ones((10, 4)), encoding="bf16")
        np.save(work / "stored.npy", train(cluster, 2))
        train_namespace(cluster)
        train_online(cluster)
        train_run(cluster, until=6)
        train_run(cluster, until=5, name="twice")
        train_run(cluster, until=2, name="twice", fresh=True)
        time.sleep(2)  # For the archive.
        for node in (1, 2, 3):
            cluster.kill_node(node)
    settings = work / "cluster" / "dev.json"
    settings.write_text(json.dumps({**json.loads(settings.read_text()), "server_args": FLAGS}))

    with tarfile.open(FIXTURES / f"{version}.tar.xz", "w:xz") as archive:
        # Packed before the next checkpoint flushes the log tail.
        archive.add(work / "cluster", "cluster", filter=without_text_logs)
        with es.local(dir=work / "cluster", server_args=FLAGS) as cluster:
            np.testing.assert_array_equal(train(cluster, 0), np.load(work / "stored.npy"))
            cluster.checkpoint(checkpoints, "increment")
            np.save(work / "continued.npy", train(cluster, 3))
            np.save(work / "namespace.npy", train_namespace(cluster))
            assert_continues_online(cluster)
            assert_continues_run(cluster, work)
            assert_continues_beside_frozen_layers(cluster)
        for name in ("checkpoints", "stored.npy", "continued.npy", "namespace.npy", "run.npy"):
            archive.add(work / name, name)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        record(Path(scratch), sys.argv[1])
