"""`est.resume` in one process, mostly without a mirror. test_whole_job.py kills ranks under DDP."""

import collections
import contextlib
import json
import os
import random
import shutil
import threading
import time
import types
import uuid
import warnings

import numpy as np
import pytest
import torch
from torch import nn

import evershard as es
import evershard.torch as est
from evershard._local_state import call, codec, copier, copies, digests, seals
from evershard._local_state.keeper import Keeper
from evershard._local_state.state import State
from evershard._local_state.store import Store
from evershard._step.hooks import Slot, Tick
from evershard.job import step_of


class Box:
    def __init__(self, state=None):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


@pytest.fixture
def team(small, name, monkeypatch):
    monkeypatch.setattr(call, "HANDOVER_SECONDS", 0)
    with es.connect(small.endpoints, namespace=name) as cluster, warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        yield cluster


def crash(worker):
    """Stops a worker as SIGKILL would, just after its overlapped commit. This could not kill that commit's thread."""
    step_of(worker).queue.let_commit(10)
    step_of(worker).hooks.get(Slot.STATE).keeper.stop()
    step_of(worker).hooks.remove(Slot.STATE)
    step_of(worker).abandon()


def count(cluster, directory, until, ends=lambda worker: worker.leave(), mark=0, staleness=0, in_flight=0, **options):
    """Runs a job whose state is the list of its steps. Returns the state that it began with."""
    options.setdefault("mirror", False)
    box, worker = Box([]), cluster.job("job", 1, staleness).worker(0, steps_in_flight=in_flight)
    try:
        clock = est.resume(worker, box, directory=directory, **options)
    except BaseException:
        step_of(worker).abandon()
        raise
    began = list(box.state)
    for step in range(clock, until):
        box.state = [*box.state, step + mark]
        worker.tick()
    ends(worker)
    return began


def same(a, b):
    if type(a) is not type(b):
        return False
    if isinstance(a, torch.Tensor):
        return (a.dtype, a.shape, a.layout) == (b.dtype, b.shape, b.layout) and repr(a) == repr(b)
    if isinstance(a, dict):
        return same(list(a.items()), list(b.items()))
    if isinstance(a, (list, tuple)):
        return len(a) == len(b) and all(map(same, a, b))
    return repr(a) == repr(b)


def test_states_come_back_with_their_types(team, tmp_path):
    tensors = [torch.rand(3, 4).t(), torch.ones(2, dtype=torch.bfloat16), torch.tensor(True), torch.empty(0, 3)]
    tensors += [torch.eye(3).to_sparse(), torch.rand(4)[1::9], torch.rand(2, dtype=torch.complex64)]
    plain = [None, True, 2**70, -0.0, float("nan"), float("inf"), "é\0", b"\0\xff", b"", (1, [2]), {3}, torch.Size([2])]
    others = [np.arange(6).reshape(2, 3).T, np.float32(0.1), np.array("ab"), torch.float16, collections.deque([1], 3)]
    state = collections.OrderedDict(
        tensors=tensors, plain=plain, others=others, keys={(1, 2): collections.Counter([7])}
    )
    state["random"] = (random.getstate(), np.random.get_state(), np.random.default_rng().bit_generator.state)
    for box in (Box(state), Box()):
        with team.job("job", 1).worker(0) as worker:
            est.resume(worker, box, directory=tmp_path)
            worker.tick()
    assert same(box.state, state)


@pytest.mark.parametrize("seed", range(5))
def test_a_remembered_layout_notices_every_change_between_two_ticks(seed):
    rng, layout, reused = random.Random(seed), {}, 0
    state = {"first": torch.ones(1), "model": {name: torch.rand(2, 2) for name in "abc"}, "list": [torch.rand(3)]}
    state["slots"] = {at: {"step": torch.tensor(1.0), "mean": torch.rand(2, 2)} for at in range(3)}
    replacements = [
        lambda one: one.add_(1),
        lambda one: one + 1,
        lambda one: one.t(),
        lambda one: one.view(-1) if one.is_contiguous() else one,
        lambda one: one.view(torch.int32) if one.dtype == torch.float32 else one.float(),
        lambda one: one[:1] if one.dim() else one,
        lambda one: one.set_(one.clone() * 2),
        lambda one: torch.zeros(rng.randrange(3)),
    ]
    for _ in range(300):
        holder = rng.choice([state, state["model"], state["list"], *state["slots"].values()])
        keys = range(len(holder)) if isinstance(holder, list) else list(holder)
        key, change = rng.choice([key for key in keys if torch.is_tensor(holder[key])]), rng.randrange(14)
        if change < len(replacements):
            holder[key] = replacements[change](holder[key])
        elif change < 11 and isinstance(holder, dict):
            # A key that compares equal to another, a further entry, or only a new order.
            new = [rng.choice([1, True, 1.0, "x"]), rng.choice("xyz"), key][change - 8]
            value = holder[key].clone() if change == 9 else holder.pop(key)
            holder.pop(new, None)
            holder[new] = value
        state["model"]["count"] = rng.random()
        encoder = codec.Encoder(lambda tensor: True, layout)
        encoded = json.loads(codec.dumps(encoder.encode(state)))
        sections = [memoryview(b"".join(section.buffers())) for section in encoder.sections]
        assert same(codec.decode(encoded, sections), state)
        reused += sum(run is layout.get(offset) for offset, run in encoder.layout.items())
        layout = encoder.layout
    assert reused > 300


@pytest.mark.parametrize("seed", range(3))
def test_a_damaged_state_raises_or_decodes_to_plain_values(seed):
    rng, encoder = random.Random(seed), codec.Encoder(lambda tensor: False)
    tree = encoder.encode({"a": [torch.ones(3), np.ones(2), b"x", torch.float32, (1,)]})
    data = memoryview(b"".join(buffer.data for buffer in encoder.sections[1].buffers()))
    words = ["os.system", "torch.load", "|O", "tensor", "array", "dtype", -1, 99, None, []]

    def damage(value):
        if rng.random() < 0.05:
            return rng.choice(words)
        return [damage(one) for one in value] if isinstance(value, (list, tuple)) else value

    for _ in range(300):
        with contextlib.suppress(TypeError, ValueError, LookupError, RuntimeError, AttributeError):
            decoded = codec.decode(damage(tree), (data, data))
            codec.Encoder(lambda tensor: False).encode(decoded)
    assert same(codec.decode(tree, (data, data))["a"][0], torch.ones(3))


def test_what_cannot_be_kept_is_refused_before_the_first_tick(team, tmp_path):
    with team.job("job", 1).worker(0) as worker:
        with pytest.raises(TypeError, match="state_dict"):
            est.resume(worker, object(), directory=tmp_path)
        with pytest.raises(TypeError, match="a Box cannot be saved"):
            est.resume(worker, torch.optim.SGD([{"params": [torch.ones(1)], "a": Box()}], 1), directory=tmp_path)
        box = Box({"a": Box()})
        est.resume(worker, box, directory=tmp_path)
        with pytest.raises(TypeError, match="a Box cannot be saved"):
            worker.tick()
        assert worker.clock == 0
        box.state = None
        with pytest.raises(RuntimeError, match="once"):
            est.resume(worker, Box(), directory=tmp_path)
        worker.tick()
    with team.job("job", 1).worker(0) as worker, pytest.raises(ValueError, match="1 objects"):
        est.resume(worker, Box(), Box(), directory=tmp_path)


@pytest.mark.parametrize(("staleness", "in_flight"), [(0, 0), (None, 0), (2, 3)])
def test_a_crash_keeps_the_state_of_the_clock(team, tmp_path, staleness, in_flight):
    for until in (1, 2, 9, 9, 20):
        began = count(team, tmp_path, until, crash, staleness=staleness, in_flight=in_flight)
        assert began == list(range(len(began)))
    clock = team.job("job", 1, staleness).describe()["workers"][0]["clock"]
    assert clock >= 20 - in_flight
    assert len(count(team, tmp_path, 0, staleness=staleness)) >= clock


def test_lost_state_raises_and_names_the_choices(team, tmp_path):
    count(team, tmp_path / "first", 3)
    count(team, tmp_path / "first", 5, crash)
    with pytest.raises(es.LocalStateLost, match=r"clock 5.*cluster\.restore.*if_lost='continue'.*clock 3"):
        count(team, tmp_path / "second", 6)
    with pytest.warns(UserWarning, match="continues at clock 5 with the state of clock 3"):
        assert count(team, tmp_path / "second", 6, crash, if_lost="continue") == [0, 1, 2]
    assert count(team, tmp_path / "second", 6) == [0, 1, 2, 5]


def test_the_copy_of_a_failed_tick_never_loads(team, tmp_path):
    def fails_in_tick(worker):
        step_of(worker).hooks.get(Slot.STATE).before_tick(Tick())
        crash(worker)

    count(team, tmp_path / "first", 2, fails_in_tick)
    shutil.copytree(tmp_path / "first", tmp_path / "second")
    count(team, tmp_path / "second", 3, crash, mark=100)
    with pytest.raises(es.LocalStateLost):
        count(team, tmp_path / "first", 4)
    assert count(team, tmp_path / "second", 4) == [0, 1, 102]


def test_copies_from_before_a_restore_or_of_a_removed_job_never_load(team, tmp_path):
    url = (tmp_path / "checkpoints").as_uri()
    count(team, tmp_path / "first", 2, lambda worker: (team.checkpoint(url, "two"), crash(worker)))
    count(team, tmp_path / "first", 4, crash)
    team.restore(url, "two")
    assert count(team, tmp_path / "second", 4, crash, mark=100) == [0, 1]
    with pytest.raises(es.LocalStateLost):
        count(team, tmp_path / "first", 5)
    team.remove_job("job")
    assert team.tables() == []
    count(team, tmp_path / "third", 4, crash, mark=200)
    with pytest.raises(es.LocalStateLost):
        count(team, tmp_path / "second", 5)


def test_a_replacement_on_another_host_gets_the_state_of_an_idle_worker(team, tmp_path, monkeypatch):
    def upload_late(*arguments, upload=Store.upload):
        time.sleep(0.3)
        return upload(*arguments)

    monkeypatch.setattr(call, "HANDOVER_SECONDS", 60)
    monkeypatch.setattr(Store, "upload", upload_late)
    count(team, tmp_path / "old", 3, (old := []).append)
    assert count(team, tmp_path / "new", 5) == [0, 1, 2]
    step_of(old[0]).abandon()
    assert count(team, tmp_path / "old", 5) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("way_out", [Keeper.close, Keeper.save_before_death, lambda one: one.save_before_restart(True)])
def test_a_fenced_worker_uploads_and_leaves_its_copies(team, tmp_path, monkeypatch, way_out):
    def is_replaced(worker):
        step_of(team.job("job", 1).worker(0)).abandon()
        with pytest.raises(es.Fenced):
            worker.tick()
        way_out(step_of(worker).hooks.get(Slot.STATE).keeper), crash(worker)

    monkeypatch.setattr(Keeper, "_serve_checkpoints", lambda _: None)
    count(team, tmp_path / "old", 3, is_replaced)
    assert list(tmp_path.glob("old/*/*"))
    assert count(team, tmp_path / "new", 4, mark=100) == [0, 1, 2]
    assert count(team, tmp_path / "old", 4) == [0, 1, 2, 103]


def test_a_successor_begins_although_its_predecessor_changes_the_record(team, tmp_path, monkeypatch):
    def write_second(*arguments, write=Store._write):
        while old:
            worker = old.pop()
            step_of(worker).abandon()
        write(*arguments)

    monkeypatch.setattr(Keeper, "_serve_checkpoints", lambda _: None)
    count(team, tmp_path / "same", 3, (old := []).append)
    monkeypatch.setattr(Store, "_write", write_second)
    assert count(team, tmp_path / "same", 3, crash) == count(team, tmp_path / "other", 3) == [0, 1, 2]


def test_the_cluster_keeps_one_state(team, tmp_path):
    for _ in range(3):
        with team.job("job", 1).worker(0) as worker:
            est.resume(worker, Box(torch.rand(30_000)), directory=tmp_path)
            worker.tick()
    assert team.table("evershard.state.job").size() == 10


def test_a_full_directory_falls_back_to_the_next(tmp_path, monkeypatch):
    monkeypatch.setattr(copies, "_SHARED_MEMORY", tmp_path)
    monkeypatch.setattr(copies.tempfile, "gettempdir", lambda: str(tmp_path / "disk"))
    (tmp_path / "disk").mkdir()
    allocate = os.posix_fallocate

    def allocate_on_disk(descriptor, offset, size):
        if "/disk/" not in os.readlink(f"/proc/self/fd/{descriptor}"):
            raise OSError(28, "No space left on device")
        allocate(descriptor, offset, size)

    monkeypatch.setattr(os, "posix_fallocate", allocate_on_disk)
    copies.Copies("key", None).write("run", 0, 7, State([np.arange(3, dtype=np.uint8)]))
    assert copies.Copies("key", None).read("run", 7) == b"\0\1\2"
    assert [path.stat().st_mode & 0o777 for path in tmp_path.glob("disk/*/*")] == [0o600]


def test_copies_leave_room_in_shared_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(copies, "_SHARED_MEMORY", tmp_path / "memory")
    monkeypatch.setattr(copies.tempfile, "gettempdir", lambda: str(tmp_path / "disk"))
    for name in ("memory", "disk"):
        (tmp_path / name).mkdir()

    def sizes(name):
        return [path.stat().st_size >> 20 for path in tmp_path.glob(f"{name}/*/*")]

    def usage(_):
        return types.SimpleNamespace(total=64 << 20, free=(64 - sum(sizes("memory"))) << 20)

    monkeypatch.setattr(copies.shutil, "disk_usage", usage)
    kept = copies.Copies("key", None)
    for slot, megabytes in enumerate((10, 11)):
        kept.write("run", slot, slot, State([np.zeros(megabytes << 20, np.uint8)]))
    assert (sizes("memory"), sizes("disk")) == ([10], [11])


@pytest.mark.parametrize("then", ["leaves", "leaves before a step", "ticks and crashes", "crashes in a tick"])
def test_the_state_survives_the_deletion_of_its_files(team, tmp_path, then):
    def clean(worker):
        shutil.rmtree(tmp_path / "host")
        if then == "ticks and crashes":
            worker.tick()
        elif then == "crashes in a tick":
            step_of(worker).hooks.get(Slot.STATE).before_tick(Tick())
        worker.leave() if then.startswith("leaves") else crash(worker)

    if then == "leaves before a step":
        count(team, tmp_path / "host", 5, crash)
    count(team, tmp_path / "host", 5, clean)
    assert count(team, tmp_path / "host", 5) == list(range(5))


def test_leaving_without_a_copy_to_upload_raises(team, tmp_path):
    with team.job("job", 1).worker(0) as worker:
        est.resume(worker, Box(), directory=tmp_path, mirror=False)
        worker.tick()
        for path in tmp_path.glob("*/*"):
            with path.open("r+b") as file:
                file.write(bytes(8))
        with pytest.raises(es.LocalStateLost, match="clock 1 was overwritten"):
            worker.leave()
        worker.tick()


def reboot(monkeypatch):
    monkeypatch.setattr(copies, "uuid", types.SimpleNamespace(UUID=lambda _: uuid.UUID(int=7)))


def test_a_volume_moves_to_another_host_and_group(team, tmp_path, monkeypatch):
    count(team, tmp_path, 3, crash)
    (directory,) = tmp_path.iterdir()
    directory.chmod(0o2770), reboot(monkeypatch)
    assert count(team, tmp_path, 5) == [0, 1, 2]
    assert directory.stat().st_mode & 0o777 == 0o700 and not list(directory.iterdir())


def test_a_restart_names_a_damaged_copy(team, tmp_path):
    count(team, tmp_path, 3, crash)
    for path in tmp_path.glob("*/*"):
        path.write_bytes(path.read_bytes().replace(b"[0,1,2]", b"[0,1,7]"))
    with pytest.raises(es.LocalStateLost, match=f"The copy {tmp_path}.* is damaged"):
        count(team, tmp_path, 3)


@pytest.mark.parametrize("has_moved", [False, True])
def test_no_changed_or_missing_byte_of_a_copy_goes_unnoticed(tmp_path, monkeypatch, has_moved):
    copies.Copies("key", tmp_path).write("run", 0, 7, State([np.arange(16, dtype=np.uint8)]))
    if has_moved:
        reboot(monkeypatch)
    (path,), reader = tmp_path.glob("*/*"), copies.Copies("key", tmp_path)
    intact = path.read_bytes()
    assert reader.read("run", 7) == bytes(range(16))
    for at in range(32 + 16 + 8):
        for damaged in (intact[:at], intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :]):
            path.write_bytes(damaged)
            assert reader.read("run", 7) is reader.read("run", 6) is None and not reader.adopt("run", 7)


@pytest.mark.parametrize("function", [seals.sum_of, lambda data: digests.digest_of([data])])
def test_the_sums_of_large_buffers_notice_bits_signs_and_pages(function):
    rng = np.random.default_rng(0)
    data = rng.integers(0, 256, 200_003, np.uint8)
    flipped = [data.copy() for _ in range(200)]
    for one, at in zip(flipped, np.linspace(0, len(data) - 1, len(flipped), dtype=int)):
        one[at] ^= 1 << at % 8
    swapped = [np.r_[data[size : 2 * size], data[:size], data[2 * size :]] for size in (4, 8, 4096, 32768)]
    uniform = [np.full(4 * 4093, value).view(np.uint8) for value in (0.0, 2.0, -2.0)]
    versions = [data, *flipped, *swapped, *uniform]
    assert len(set(map(function, versions))) == len(versions)


@pytest.mark.parametrize("in_flight", [0, 1])
def test_a_large_copy_has_its_checksum_when_its_step_commits(team, tmp_path, monkeypatch, in_flight):
    def restart(directory):
        with team.job("job", 1, None).worker(0) as worker:
            est.resume(worker, box := Box(), directory=tmp_path / directory)
        return box.state

    monkeypatch.setattr(seals, "BLOCK_BYTES", 100_000)
    values, worker = torch.rand(90_000), team.job("job", 1, None).worker(0, steps_in_flight=in_flight)
    live = values.clone().split([7, 0, 80_000, 9993])
    est.resume(worker, Box(live), directory=tmp_path / "live", mirror=False)
    worker.tick()
    live[2].data.zero_()
    assert worker.clock == 1
    for directory in ("intact", "damaged"):
        shutil.copytree(tmp_path / "live", tmp_path / directory)
    crash(worker)
    (path,) = tmp_path.glob("damaged/*/*.crc-*")
    path.write_bytes(path.read_bytes().replace(values[30_000:30_002].numpy().tobytes(), bytes(8)))
    with pytest.raises(es.LocalStateLost, match="is damaged"):
        restart("damaged")
    reboot(monkeypatch)
    assert torch.equal(torch.cat(restart("intact")), values)


@pytest.mark.parametrize("way_out", [Keeper.save_before_death, lambda one: one.save_before_restart(True)])
def test_a_step_whose_copy_misses_the_last_upload_never_commits(team, tmp_path, monkeypatch, way_out):
    def slow(block):
        assert threading.current_thread() is not threading.main_thread() and may_end.wait(30)
        return seals.sum_of(block)

    def is_stopped(worker):
        assert worker.clock == 2
        monkeypatch.setattr(copier, "sum_of", slow)
        worker.tick()
        way_out(step_of(worker).hooks.get(Slot.STATE).keeper)
        may_end.set()
        with pytest.raises(es.AlreadyClosed):
            step_of(worker).drain()
        crash(worker)

    may_end = threading.Event()
    monkeypatch.setattr(seals, "BLOCK_BYTES", 16)
    count(team, tmp_path / "old", 2, is_stopped, staleness=None, in_flight=1)
    assert count(team, tmp_path / "new", 2, staleness=None) == [0, 1]


@pytest.mark.parametrize("release", ["0.3.0", "0.4.0"])
def test_the_files_of_earlier_releases_load(team, tmp_path, release):
    count(team, tmp_path, 3, crash)
    for path in list(tmp_path.glob("*/*")):
        path.write_bytes(path.read_bytes().partition(b"crc:")[0])
        name = path.name.replace(".crc", "")
        path.rename(path.with_name(name.rpartition("-")[0] if release == "0.3.0" else name))
    assert count(team, tmp_path, 3) == [0, 1, 2]
    assert not list(tmp_path.glob("*/*"))


def test_a_loader_is_not_asked_for_its_state_before_the_first_tick(team, tmp_path):
    for _ in range(2):
        with team.job("job", 1).worker(0) as worker:
            box = Box()
            box.state_dict = pytest.fail
            est.resume(worker, box, directory=tmp_path)
            del box.state_dict
            worker.tick()


@pytest.mark.parametrize("shuffles", ["by epoch", "by itself"])
def test_a_stateful_loader_and_the_generator_continue_exactly(team, tmp_path, shuffles):
    loaders = pytest.importorskip("torchdata.stateful_dataloader")
    warnings.filterwarnings("ignore", "'set_vital' is deprecated")

    def train(job, until):
        torch.manual_seed(0)
        sampler, seen = torch.utils.data.DistributedSampler(range(12), 1, 0), []
        order = {"sampler": sampler} if shuffles == "by epoch" else {"shuffle": True}
        loader = loaders.StatefulDataLoader(range(12), 3, **order)
        with team.job(job, 1).worker(0) as worker:
            for epoch in range(est.resume(worker, torch.default_generator, loader, directory=tmp_path) // 4, 3):
                sampler.set_epoch(epoch)
                for batch in loader:
                    seen.append((batch.tolist(), torch.rand(()).item()))
                    worker.tick()
                    if worker.clock == until:
                        return seen

    assert train("restarted", 6) + train("restarted", 12) == train("calm", 12)


def test_the_default_generator_includes_that_of_the_device(team, tmp_path, monkeypatch):
    generator = torch.Generator()
    module = types.SimpleNamespace(
        get_rng_state=lambda device: generator.get_state(), set_rng_state=lambda state, _: generator.set_state(state)
    )
    monkeypatch.setattr(torch, "meta", module, raising=False)
    optimizer, drawn = torch.optim.SGD([torch.ones(1, device="meta")], 1), []
    for _ in range(2):
        with team.job("job", 1).worker(0) as worker:
            if not est.resume(worker, optimizer, torch.default_generator, directory=tmp_path):
                worker.tick()
            drawn.append(torch.rand((), generator=generator))
    assert drawn[0] == drawn[1]


def model_in(team):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(20, 4), nn.Linear(4, 1))
    model.load_state_dict(model.state_dict())  # As pretrained weights are loaded.
    return est.convert(model, team, es.Adagrad(lr=0.3), if_exists="resume")


def step(model, optimizer):
    model(torch.arange(20)).pow(2).mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def test_a_scheduler_that_steps_after_the_tick_warns(team, tmp_path):
    model = model_in(team)
    with team.job("job", 1).worker(0) as worker:
        optimizer = est.Optimizer(model, worker, local=torch.optim.Adam(model.parameters()))
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
        est.resume(worker, model, optimizer, scheduler, directory=tmp_path)
        step(model, optimizer)
        worker.tick()
        scheduler.step()
        with pytest.warns(UserWarning, match="make it before tick"):
            model(torch.arange(2))


@pytest.mark.parametrize("restart", ["forgets", "loads", "keeps the model", "resumes", "is frozen"])
def test_only_a_restart_with_untrained_layers_raises(team, tmp_path, restart):
    model = model_in(team)
    for is_first in (True, False):
        if not is_first and restart != "keeps the model":
            trained, model = model, model_in(team)
            if restart == "loads":
                model[1].load_state_dict(trained[1].state_dict())
            model[1].requires_grad_(restart != "is frozen")
        is_refused = restart == "forgets" and not is_first
        expectation = pytest.raises(RuntimeError, match=r"resume\(") if is_refused else contextlib.nullcontext()
        with team.job("job", 1).worker(0) as worker, expectation:
            optimizer = est.Optimizer(model, worker, local=torch.optim.Adam(model.parameters()))
            if restart == "resumes":
                est.resume(worker, model, optimizer, directory=tmp_path)
            step(model, optimizer)
            worker.tick()
