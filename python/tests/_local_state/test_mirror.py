"""The mirror of the local state: what it survives, what it costs, and its fallbacks. See also test_mirror_faults.py."""

import contextlib
import os
import signal
import sys
import threading
import types
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import forks
import pytest
import torch
import torch.distributed as dist
from conftest import CALM
from teams import eventually
from test_large_jobs import metrics
from test_run import IDS, new_model, weights
from test_run_script_changes import open_run, stored, train
from test_torch_resume import Box, count, crash, team  # noqa: F401

import evershard as es
import evershard.torch as est
from evershard import ctl
from evershard._local_state import call, mirror, store
from evershard._local_state.table import StateTable
from evershard._step.hooks import Slot, Tick
from evershard.job import step_of

# ruff: noqa: F811

MIB, STEPS = 1 << 20, 16


@pytest.fixture(scope="module")
def own(binary, tmp_path_factory):
    """A node whose counters no other file moves, and which waits before it records a state while `pause` exists."""
    pause = tmp_path_factory.mktemp("own") / "pause"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("EVERSHARD_FAILPOINTS", f"mirror::rows_written=hang@{pause}")
        cluster = es.local(1, 1, durability="memory", server_args=[*CALM, "--mirror-bytes=12MiB"])
    with cluster:
        cluster.pause = pause
        yield cluster


@pytest.fixture
def client(own, name, monkeypatch):
    monkeypatch.setattr(call, "HANDOVER_SECONDS", 0)
    with es.connect(own.endpoints, namespace=name) as cluster, warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        yield cluster
        own.pause.unlink(missing_ok=True)


def resumed(cluster, host, state=None, checkpoints=None, **options):
    box, worker = Box(state), cluster.job("job", 1, lease=60, checkpoints=checkpoints).worker(0)
    est.resume(worker, box, directory=host, **options)
    return worker, box


def loaded(cluster, host, **options):
    worker, box = resumed(cluster, host, **options)
    worker.leave()
    return box.state


def stored_clocks(cluster):
    return [one.clock for one in store.Record.parse(cluster._connection().local_state("job", 0)[1]).valid()]


def main(endpoints, namespace, home, name, kill_at, overlap):
    """Each rank of each start has a new host. The last line is its first step and its weights."""
    rank, ranks, home = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), Path(home) / f"{name}-{kill_at}"
    warnings.simplefilter("error", UserWarning)
    dist.init_process_group("gloo", f"file://{home}.store", rank=rank, world_size=ranks)
    model, steps = new_model(), []
    model.register_buffer("ballast", torch.rand(MIB // 4))
    torch.manual_seed(rank)
    options = {"local": torch.optim.Adam, "overlap": overlap == "True", "directory": home / str(rank), "lease": 60}
    with open_run(es.connect(endpoints, namespace=namespace), name, model, harmless=["steps"], **options) as run:
        for step in run.batches(range(STEPS)):
            if step == int(kill_at):
                with contextlib.suppress(RuntimeError):
                    dist.barrier()
                os.kill(os.getpid(), signal.SIGKILL)
            run.model(IDS[rank:]).pow(2).mean().backward()
            run.optimizer.step(), run.optimizer.zero_grad(), steps.append(step)
    print(steps[0], weights(run.materialize()).tolist(), flush=True)


@pytest.mark.parametrize("ranks, overlap", [(2, True), (3, False)])
def test_a_run_survives_all_hosts_for_one_transfer_per_step_and_no_write(client, tmp_path, ranks, overlap):
    def start(name, kill_at=-1):
        environments = [{"GLOO_SOCKET_IFNAME": "lo", "RANK": str(at), "WORLD_SIZE": str(ranks)} for at in range(ranks)]
        arguments = [__file__, *client.endpoints, client.namespace, tmp_path, name, kill_at, overlap]
        done = forks.run_together(arguments, environments)
        assert done[0].returncode == (0 if kill_at < 0 else -signal.SIGKILL), [one.stderr for one in done]
        assert "does not mirror" not in done[0].stderr
        return done[0].stdout.splitlines()[-1].split(" ", 1) if kill_at < 0 else None

    before = metrics(*client.endpoints)
    _, expected = start("calm")
    used, ticks = metrics(*client.endpoints) - before, client.jobs()[0]["workers"][0]["clock"]
    assert STEPS * MIB <= used["mirror_received_bytes_total"] <= 1.1 * ticks * MIB
    # Only the last state is written, at 4/3 of its size.
    assert used["mirrors_stored_total"] == 1 and used['disk_written_bytes_total{part="log"}'] < 4 * MIB
    assert 'disk_written_bytes_total{part="log"}' in metrics(*client.endpoints)
    start("lost", 9)
    first, found = start("lost")
    assert found == expected and 9 - overlap <= int(first) <= 9


@pytest.mark.parametrize("staleness, in_flight", [(0, 0), (None, 0), (2, 3)])
def test_each_start_may_be_on_a_new_host(team, tmp_path, staleness, in_flight):
    def dies(worker):
        step_of(worker).drain(), crash(worker)

    for host, (clock, until) in enumerate([(0, 1), (1, 9), (9, 9), (9, 9)]):
        assert count(team, tmp_path / str(host), until, dies, 0, staleness, in_flight, mirror=None) == [*range(clock)]


def test_a_start_mirrors_the_state_that_only_its_host_has(team, tmp_path):
    count(team, tmp_path / "a", 3, crash, mirror=False)
    count(team, tmp_path / "a", 3, crash, mirror=None)
    assert count(team, tmp_path / "b", 3) == [0, 1, 2]


def test_a_tick_is_not_sent_without_its_mirror_and_may_be_repeated(team, tmp_path, monkeypatch):
    def fail(*_):
        raise es.Unavailable("no node answers")

    worker, _ = resumed(team, tmp_path / "a", "state")
    with monkeypatch.context() as patch, pytest.raises(es.Unavailable):
        patch.setattr(store.Store, "mirror", fail)
        worker.tick()
    assert worker.clock == 0
    worker.tick(), crash(worker)
    assert loaded(team, tmp_path / "b") == "state"


def test_an_overlapped_step_is_mirrored_in_the_background_from_the_hosts_file(team, monkeypatch):
    def note(self, run, clock, data, put=store.Store.mirror):
        # A copy of the file would be read-only or own its memory.
        seen.add((clock, threading.current_thread().name, data.flags.writeable and not data.flags.owndata))
        put(self, run, clock, data)

    seen = set()
    monkeypatch.setattr(store.Store, "mirror", note)
    train(team, [IDS] * 6, overlap=True)
    assert {(clock, "evershard-steps", True) for clock in (3, 4, 5)} <= seen


@pytest.mark.parametrize("cause", ["failed tick", "restore", "removal"])
def test_a_stale_mirror_never_loads(team, tmp_path, cause):
    def mirrors_the_next_clock(worker):
        team.checkpoint(url, "two")
        step_of(worker).hooks.get(Slot.STATE).before_tick(tick := Tick())
        for function in tick.before_sending if cause == "failed tick" else [worker.tick]:
            function()
        crash(worker)

    url = (tmp_path / "checkpoints").as_uri()
    count(team, tmp_path / "a", 2, mirrors_the_next_clock, mirror=True)
    if cause != "failed tick":
        team.restore(url, "two") if cause == "restore" else team.remove_job("job")
    count(team, tmp_path / "b", 3, crash, mark=100, mirror=False)
    with pytest.raises(es.LocalStateLost):
        count(team, tmp_path / "c", 3)


def test_readers_and_restarts_wait_for_the_node_of_a_dead_run(own, client, tmp_path, monkeypatch):
    url = (tmp_path / "checkpoints").as_uri()
    with pytest.raises(MemoryError), open_run(client, directory=tmp_path / "a", lease=3, resident=False) as run:
        for ids in run.batches([IDS] * 3):
            if run.step == 2:
                expected = weights(run.materialize())
                own.pause.touch(), crash(run.optimizer.worker)
                raise MemoryError
            run.model(ids).sum().backward(), run.optimizer.step(), run.optimizer.zero_grad()
    eventually(own.pause.with_suffix(".waits").exists)
    with pytest.raises(es.DeadlineExceeded, match="has not stored it yet"):
        est.load(client, "run", new_model(), timeout=0.2)
    monkeypatch.setattr(store, "_UPLOAD_SECONDS_MAX", 0.2)
    with pytest.raises(es.DeadlineExceeded, match="has not stored it yet"):
        train(client, [IDS] * 3, directory=tmp_path / "b", if_lost="continue", lease=3, resident=False)
    with ThreadPoolExecutor() as pool:
        reading, saving = pool.submit(stored, client), pool.submit(client.checkpoint, url, "dead")
        threading.Timer(0.3, own.pause.unlink).start()
        assert torch.equal(reading.result(), expected) and not saving.result().get("incomplete")


def test_a_start_spares_the_rows_that_a_node_is_storing(own, client, tmp_path):
    own.pause.touch()
    count(client, tmp_path / "a", 3, crash, mirror=True)
    step_of(client.job("job", 1).worker(0)).abandon()
    eventually(own.pause.with_suffix(".waits").exists)
    count(client, tmp_path / "a", 3, crash, mirror=False)
    own.pause.unlink()
    assert count(client, tmp_path / "b", 3) == [0, 1, 2]


def test_a_quota_delays_a_mirror_and_does_not_lose_it(client, tmp_path, monkeypatch):
    def is_refused():
        try:
            table.assign([table.size()], [[1.0]])
        except es.EvershardError as error:
            return "quota" in str(error)

    (worker, _), table = resumed(client, tmp_path / "a", "state"), client.create_table("full", 1)
    ctl.run(client, "namespace", "set-quota", client.namespace, "--bytes=1")
    eventually(is_refused), worker.tick(), crash(worker)
    with monkeypatch.context() as patch, pytest.raises(es.DeadlineExceeded, match="quota"):
        patch.setattr(store, "FAILING_SECONDS_MAX", 0)
        loaded(client, tmp_path / "b", if_lost="continue")
    ctl.run(client, "namespace", "set-quota", client.namespace, "--bytes=1GiB")
    assert loaded(client, tmp_path / "b") == "state"


def test_the_default_mirrors_a_large_state(team, tmp_path):
    worker, box = resumed(team, tmp_path / "a", bytes(17 * MIB))
    worker.tick(), crash(worker)
    assert loaded(team, tmp_path / "b") == box.state


@pytest.mark.parametrize(
    "size, seconds, options, is_said",
    [
        (MIB, 0.12, {}, True),
        (MIB, 0.08, {}, False),
        (1000, 0.5, {}, False),
        (MIB, 0.5, {"mirror": True}, False),
    ],
)
def test_a_costly_mirror_says_so_once(team, tmp_path, monkeypatch, capsys, size, seconds, options, is_said):
    def takes_time(*_):
        clock.now += seconds

    clock = types.SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(mirror, "time", clock)
    monkeypatch.setattr(mirror.Mirror, "replenish", lambda _: None)
    monkeypatch.setattr(store.Store, "mirror", takes_time)
    worker, _ = resumed(team, tmp_path, bytes(size), **options)
    for _ in range(25):
        clock.now += 1
        worker.tick()
    worker.leave()
    said = "job 'job' takes 120 ms of each step's 1120 ms to mirror 1 MiB of local state. mirror=False"
    assert [line[: len(said)] for line in capsys.readouterr().err.splitlines()] == [said] * is_said


def test_states_are_uploaded_in_the_background_unless_that_is_refused(small, name, tmp_path, monkeypatch):
    monkeypatch.setattr(mirror, "UPLOAD_SECONDS", 0)
    monkeypatch.setattr(StateTable, "put", None)
    clients = {one: es.connect(small.endpoints, namespace=f"{name}-{one}".lower()) for one in (False, None, True)}
    workers = [resumed(client, tmp_path, "state", mirror=option)[0] for option, client in clients.items()]
    for option in (None, True):
        eventually(lambda option=option: [one.tick() for one in workers] and stored_clocks(clients[option]))
    assert not stored_clocks(clients[False])
    for worker in workers:
        worker.leave(), worker.job.cluster.close()


def test_a_run_that_has_had_room_continues_without_it(client, tmp_path, capsys):
    worker, box = resumed(client, tmp_path, b"small", mirror=True)
    worker.tick()
    box.state = bytes(7 * MIB)
    worker.tick()
    assert "the servers have refused it" in capsys.readouterr().err
    box.state = b"small again"
    worker.tick()
    crash(worker)
    assert loaded(client, tmp_path / "new host") == b"small again"


def test_past_the_nodes_limit_the_default_falls_back_and_returns(client, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(mirror, "REFUSED_SECONDS", 0)
    worker, _ = resumed(client, tmp_path / "a", large := bytes(7 * MIB), mirror=True)
    with pytest.raises(es.TooLarge, match=r"mirror.bytes"):
        worker.tick()
    assert worker.clock == 0
    crash(worker)
    worker, _ = resumed(client, tmp_path / "a", large)
    worker.tick(), worker.tick(), worker.leave()
    assert capsys.readouterr().err.count("the servers have refused it") == 1
    worker, box = resumed(client, tmp_path / "b")
    assert box.state == large
    worker.tick()
    box.state = "small"
    worker.tick(), crash(worker)
    assert loaded(client, tmp_path / "c") == "small"
    eventually(lambda: metrics(*client.endpoints)["mirror_bytes"] == 0)


def test_one_namespace_leaves_room_for_the_mirror_of_another(client, name, tmp_path):
    def start(cluster, job):
        worker = cluster.job(job, 1, lease=60).worker(0)
        est.resume(worker, Box(bytes(2 * MIB)), directory=tmp_path / cluster.namespace, mirror=True)
        worker.tick()
        return worker

    eventually(lambda: metrics(*client.endpoints)["mirror_bytes"] < MIB // 2)
    # Each takes 4 of the node's 12 MiB.
    first = start(client, "first")
    with pytest.raises(es.TooLarge, match="free for this namespace"):
        start(client, "second")
    with es.connect(client.endpoints, namespace=f"{name}-other") as other:
        worker, _ = resumed(other, tmp_path / "other", bytes(MIB), mirror=True)
        worker.tick(), crash(worker)
        assert loaded(other, tmp_path / "new") == bytes(MIB)
    first.leave()


def test_the_option_is_a_bool(team, tmp_path):
    for start in (lambda: open_run(team, mirror="no"), lambda: count(team, tmp_path, 1, mirror=0)):
        with pytest.raises(TypeError, match="mirror must be"):
            start()


def test_mirrors_obey_roles_and_namespaces(binary, tmp_path):
    def connect(namespace, role):
        ctl.run(admin, "certs", "add-token", namespace + role, "--dir", str(certs), "--grant", f"{namespace}={role}")
        options = {"tls_ca": certs / "ca.crt", "token_file": certs / f"{namespace}{role}.token"}
        return eventually(lambda: es.connect(admin.endpoints, namespace=namespace, **options))

    with es.local(1, 1, tls=True, durability="memory") as admin:
        certs, data = admin.dir / "certs", torch.zeros(9, dtype=torch.uint8).numpy()
        with connect("a", "train") as a, connect("b", "train") as b, connect("a", "read") as reader:
            workers = [resumed(one, tmp_path / "old", one.namespace, mirror=True)[0] for one in (a, b)]
            workers[0].tick(), workers[1].tick()
            step = step_of(workers[0])
            run = step.hooks.get(Slot.STATE).keeper.runs[0]
            for other, errors in ((reader, es.AccessDenied), (b, (es.AccessDenied, es.UnknownJob, es.Fenced))):
                foreign = step.handle.local_states().mirror(other._connection(), 0, False)
                with pytest.raises(errors):
                    foreign.put(run, 1, data, 2)
                with pytest.raises(errors):
                    foreign.store(run, 1, data)
            crash(workers[0]), crash(workers[1])
            eventually(lambda: reader._connection().mirrored("job", 0) is None)
            assert [loaded(one, tmp_path / "new") for one in (a, b)] == ["a", "b"]


if __name__ == "__main__":
    main(*sys.argv[1:])
