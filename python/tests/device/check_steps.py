"""A step on an accelerator: its results are those of the CPU, and its copies and waits do not grow with the tables."""

import contextlib
import copy
import ctypes
import gc
import pathlib
import threading

import numpy as np
import pytest
import torch
from on_device import DEVICE, traffic
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader
from torch_models import ADAGRAD, DIM, ROWS, learn, on_ranks

import evershard as es
import evershard.torch as est
from evershard._torch.pull import ahead

STEPS = 5
counted = pytest.mark.skipif(traffic is None, reason="only the simulated device counts its copies")


class Clicks(nn.Module):
    def __init__(self, tables):
        super().__init__()
        torch.manual_seed(0)
        self.tables = nn.ModuleList(nn.Embedding(ROWS, DIM, padding_idx=0) for _ in range(tables))
        self.history = nn.EmbeddingBag(ROWS, DIM)
        self.head = nn.Linear(DIM * (tables + 1), 1)

    def forward(self, ids):
        ids = ids.cpu()
        rows = [table(ids[:, column]) for column, table in enumerate(self.tables)]
        return self.head(torch.cat([*rows, self.history(ids)], 1)).square().mean()


def batches(tables, seed=0):
    return list(torch.randint(ROWS, (STEPS, 8, tables), generator=torch.Generator().manual_seed(seed)))


def weights_of(model):
    return torch.cat([one.detach().cpu().flatten() for one in est.materialize(model).parameters()])


def assert_equal(ours, expected):
    """A real device rounds in other ways."""
    tolerance = 0 if traffic is not None else 1e-4
    torch.testing.assert_close(ours, expected, rtol=tolerance, atol=tolerance, check_device=False)


def train(cluster, name, device, tables, options, directory=None, wrap=lambda model: model, rank=0, ranks=1):
    """Returns the weights, and the traffic of the last step but one."""
    model = est.convert(Clicks(tables), cluster, ADAGRAD, name=name).to(device)
    # The native sum of a bag's gradients has another order than PyTorch's.
    model.history.pools_natively = lambda: False
    wrapped, loader, totals = wrap(model), batches(tables, rank), []
    with cluster.job(name, ranks).worker(rank) if "job" in options else contextlib.nullcontext() as worker:
        local = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        optimizer = est.Optimizer(wrapped, worker, local=local, distributed="sharded" if "sharded" in options else True)
        scaler = torch.amp.GradScaler(torch.device(device).type, enabled="scaler" in options)
        if "resume" in options:
            est.resume(worker, wrapped, optimizer, directory=directory)
        if "pipeline" in options:
            # The traffic of a commit in the background would count for whichever step it meets.
            loader = est.pipeline(wrapped, loader, staleness=int("stale" in options), overlap=False)
        for step, ids in enumerate(loader):
            totals.append(copy.copy(traffic))
            loss = wrapped(ids.to(device, non_blocking=True) if "moved" in options else ids)
            if "scaler" in options and step == 1:
                loss = loss + 1e38 * model.tables[-1](torch.tensor([1])).sum()
            scaler.scale(loss).backward()
            if "clip" in options:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 0.5, foreach="foreach" in options or None)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            if worker is not None:
                worker.tick()
    del model.history.pools_natively
    return weights_of(model), traffic is not None and totals[-1] - totals[-2]


@pytest.mark.parametrize(
    ("options", "up", "waits"),
    [
        ("", 1, 1),
        ("pipeline", 1, 1),
        ("pipeline stale job", 1, 1),
        ("pipeline moved", 2, 3),
        ("pipeline clip foreach", 1, 2),
        ("pipeline job clip scaler resume", 1, 5),
    ],
)
def test_a_step_has_the_cpus_result_and_little_traffic(small, name, tmp_path, options, up, waits):
    weights, step = train(small, name, DEVICE, 7, options, tmp_path)
    assert_equal(weights, train(small, f"{name}-cpu", "cpu", 7, options, tmp_path)[0])
    if step:
        assert (step["up"], step["waits"]) == (up, waits)
        assert "resume" in options or step["down"] == waits


@counted
def test_ids_on_the_device_take_a_wait_for_each_output_that_is_used_at_once(small, name):
    class Fields(Clicks):
        def forward(self, fields):
            return sum(table(fields[at]).sum() for at, table in enumerate(self.tables))

    model = est.convert(Fields(5), small, ADAGRAD, name=name).to(DEVICE)
    est.Optimizer(model)
    for ids in batches(5)[:3]:
        fields = {at: column.contiguous().to(DEVICE, torch.int32 if at else None) for at, column in enumerate(ids.T)}
        traffic.clear()
        model(fields).backward()
    # The prediction, five lookups and the gradients.
    assert traffic == {"up": 1, "down": 7, "waits": 7}


@pytest.mark.parametrize("place", ["cpu", DEVICE])
@pytest.mark.parametrize("learns", [False, True])
def test_a_bags_offsets_and_weights_may_be_on_either_side(small, name, place, learns):
    plain = nn.EmbeddingBag(ROWS, DIM, mode="sum", padding_idx=2, include_last_offset=True)
    ours = est.convert(copy.deepcopy(plain), small, ADAGRAD, name=name).to(DEVICE)
    est.Optimizer(ours)
    results = []
    for module, device in ((ours, place), (plain, "cpu")):
        weights = torch.linspace(1, 2, 5).to(device).requires_grad_(learns)
        output = module(torch.tensor([1, 2, 3, 1, 4]), torch.tensor([0, 2, 2, 5], device=device), weights)
        output.square().sum().backward()
        results.append([output, module.weight.grad.clone(), weights.grad])
    assert results[0][0].device == results[0][1].device == DEVICE
    torch.testing.assert_close(*results, check_device=False)


class Bags(nn.Module):
    def __init__(self, tables):
        super().__init__()
        torch.manual_seed(0)
        self.bags = nn.ModuleList(nn.EmbeddingBag(ROWS, DIM, mode="sum") for _ in range(tables))

    def forward(self, ids, offsets, weights, changes=False):
        total = 0
        for at, bag in enumerate(self.bags):
            total = total + bag(ids[at], offsets[at], weights[:, at]).cumsum(0).square().mean()
            if changes and not at:
                offsets[-1].numpy()[1:], weights.numpy()[:, 1:] = (1, 7), 0.5
        return total


@pytest.mark.parametrize("form", [torch.clone, torch.Tensor.int, lambda rows: list(rows.T.contiguous().T)])
def test_the_offsets_and_weights_of_all_bags_share_one_copy(small, name, form):
    plain = Bags(4)
    ours = est.convert(copy.deepcopy(plain), small, es.SGD(lr=0.01), name=name).to(DEVICE)
    optimizers = est.Optimizer(ours), torch.optim.SGD(plain.parameters(), 0.01)
    data = [(ids.T, form(torch.randint(8, (4, 3)).sort()[0] * torch.tensor([0, 1, 1]))) for ids in batches(4)]
    for step, (ids, offsets) in enumerate(est.pipeline(ours, data)):
        weights, before, changes = torch.rand(8, 4), copy.copy(traffic), step == STEPS - 1
        for model, optimizer in zip((ours, plain), optimizers):
            optimizer.zero_grad()
            model(ids, copy.deepcopy(offsets), weights.clone(), changes).backward()
            optimizer.step()
        assert traffic is None or step < 2 or changes or traffic - before == {"up": 2, "down": 1, "waits": 1}
    torch.testing.assert_close(weights_of(ours), torch.cat([one.detach().flatten() for one in plain.parameters()]))


class Changing(nn.Module):
    def __init__(self):
        super().__init__()
        self.tables = nn.ModuleList(nn.Embedding(ROWS, DIM) for _ in range(2))

    def forward(self, ids, between=lambda ids: None, before=lambda ids: None):
        before(ids)
        first = self.tables[0](ids[:, 0])
        between(ids)
        return torch.cat([first, self.tables[0](ids[:, 0]), self.tables[1](ids[:, 1])])


def changing(cluster, name):
    """A converted model, and a function that compares one of its calls with plain PyTorch."""
    plain = Changing()
    ours = est.convert(copy.deepcopy(plain), cluster, ADAGRAD, name=name).to(DEVICE)

    def compare(**writes):
        ids = torch.randint(ROWS - 1, (3, 2))
        assert_equal(ours(ids.to(DEVICE), **writes), plain(ids, **writes))

    return ours, compare


def write_to_storage(ids):
    ids.new_empty(0).set_(ids.untyped_storage()).add_(1)


def write_and_keep_version(ids):
    with torch.autograd._unsafe_preserve_version_counter(ids):
        ids.add_(1)


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
@pytest.mark.parametrize(
    "write", [lambda ids: ids.add_(1), lambda ids: ids.data.add_(1), lambda ids: ids[:, 0].data[1:].add_(1)]
)
def test_a_write_to_ids_or_their_data_counts_in_any_call(small, name, mode, write):
    _, compare = changing(small, name)
    with mode():
        for writes in ({}, {}, {}, {"between": write}, {}, {}, {"before": write}):
            compare(**writes)


@pytest.mark.parametrize("is_assigned", [False, True])
def test_a_write_through_an_earlier_alias_counts(small, name, is_assigned):
    ours, _ = changing(small, name)
    ids = torch.ones(3, 2, dtype=torch.int64, device=DEVICE)
    alias = ids.clone() if is_assigned else ids.data
    if is_assigned:
        ids.data = alias
    for _ in range(3):
        ours(ids)
    assert_equal(ours(ids, lambda _: alias.add_(1))[3:], ours(ids)[3:])


@pytest.mark.parametrize("place", ["between", "before"])
@pytest.mark.parametrize("write", [write_to_storage, write_and_keep_version])
@pytest.mark.parametrize("mode", [torch.no_grad, torch.enable_grad])
def test_an_unrecorded_write_counts_in_any_call(small, name, mode, write, place):
    _, compare = changing(small, name)
    with mode():
        for writes in ({}, {}, {}, {place: write}, {}, {place: write}):
            compare(**writes)


@counted
def test_a_kernel_that_has_only_the_address_of_the_ids_counts(small, name):
    """On the simulated device, a function of the C library is a custom kernel."""
    ours, _ = changing(small, name)
    ids = torch.ones(3, 2, dtype=torch.int64, device=DEVICE)
    address, size = ids.data_ptr(), ids.nbytes
    for _ in range(3):
        old = ours(ids)
    new = ours(ids, lambda _: ctypes.memset(address, 0, size))
    assert_equal(new, torch.cat([old[:3], ours(torch.zeros_like(ids))[3:]]))


def on_threads(count, function):
    def call(number):
        torch.get_device_module(DEVICE).set_device(DEVICE)
        function(number)

    on_ranks(count, call)


def test_a_write_by_another_thread_counts(small, name):
    _, compare = changing(small, name)
    for writes in ({}, {}, {"between": lambda ids: on_threads(1, lambda _: write_to_storage(ids))}):
        compare(**writes)


@pytest.mark.parametrize("write", [lambda factor: factor.data.add_(1), write_to_storage])
def test_a_factor_that_changes_between_tables_is_read_again(small, name, write):
    model = est.convert(Clicks(2), small, ADAGRAD, name=name).to(DEVICE)
    est.Optimizer(model)
    model(batches(2)[0]).backward()
    grads, factor = [table.weight.grad for table in model.tables], torch.ones((), device=DEVICE)
    before = [grad.clone() for grad in grads]
    for grad in grads:
        write(factor)
        grad.mul_(factor)
    assert_equal([grad.clone() for grad in grads], [2 * before[0], 3 * before[1]])
    assert grads[0].device == grads[0].norm().device == grads[0].max().device == DEVICE


def test_a_stale_step_refuses_a_gradient_that_is_not_finite(small, name):
    model = est.convert(Clicks(2), small, ADAGRAD, name=name).to(DEVICE)
    optimizer = est.Optimizer(model)
    for ids in est.pipeline(model, batches(2)[:2], staleness=1):
        (model(ids) * torch.inf).backward()
        with pytest.raises(es.NonFiniteGradient):
            optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_the_backward_thread_acts_for_the_thread_that_started_the_pass(small, name, is_reentrant):
    """Two threads train at once, and each recomputation must see the pipeline of its own."""
    seen, started = [], threading.Barrier(2, timeout=60)

    def loop(number):
        model = est.convert(Clicks(2), small, ADAGRAD, name=f"{name}-{number}").to(DEVICE)
        est.Optimizer(model)
        for ids in est.pipeline(model, batches(2)[:2]):
            own = (threading.get_ident(), ahead.engine_of(small))

            def block(x, own=own, ids=ids):
                seen.append((threading.get_ident() == own[0], ahead.engine_of(small) is own[1]))
                return model(ids) * x

            def outer(x, block=block):
                return checkpoint(block, x * 1, use_reentrant=is_reentrant)

            started.wait()
            checkpoint(outer, torch.ones((), device=DEVICE, requires_grad=True), use_reentrant=is_reentrant).backward()

    on_threads(2, loop)
    assert set(seen) == {(True, True), (False, True)}


def test_a_checkpointed_block_that_takes_only_ids_gets_its_gradient(small, name):
    module = est.Embedding(table=small.create_table(name, 1, es.SGD(lr=1.0), es.Zeros()), device=DEVICE)
    for _ in range(3):
        rows = checkpoint(lambda _: module([1]), torch.ones(1, requires_grad=True), use_reentrant=True)
        learn(module, rows.cpu().sum())
    assert module.table.pull([1]).item() == -3


def test_the_error_of_a_deferred_push_reaches_the_loop(small, name):
    model = est.convert(Clicks(2), small, ADAGRAD, name=name).to(DEVICE)
    with pytest.raises(es.UnknownTable), es.connect(small.endpoints) as other:
        for ids in est.pipeline(model, batches(2)[:1]):
            loss = model(ids)
            other.drop_table(model.history.table.name)
            learn(model, loss)
            has_deferred = bool(small._deferred.pending)
    assert has_deferred


@pytest.mark.parametrize("clips", [False, True])
def test_dense_tensors_share_a_copy_and_a_wait(small, name, clips):
    results = []
    for device in (DEVICE, "cpu"):
        torch.manual_seed(0)
        layers, title = nn.Sequential(nn.Linear(DIM, 3), nn.Linear(3, 1)).to(device), f"{name}-{len(results)}"
        table = small.create_table(title, DIM, ADAGRAD, es.Constant(0.5))
        dense = est.DenseParameters(layers, small, f"{title}-layers", optimizer=ADAGRAD)
        model = nn.Sequential(est.Embedding(table=table, device=device), layers)
        optimizer = est.Optimizer(model)
        dense.pull()
        for ids in batches(1)[:3]:
            before = copy.copy(traffic)
            loss = model(ids).square().mean()
            # One copy has the rows, and one has all four tensors.
            assert traffic is None or device == "cpu" or (traffic - before)["up"] <= 2
            loss.backward()
            waits = traffic is not None and (traffic - before)["waits"]
            if clips:
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            before = copy.copy(traffic)
            optimizer.step()
            # Gradients that the script has read are on the device, and come back together.
            assert traffic is None or device == "cpu" or (waits, (traffic - before)["waits"]) == (1, clips)
            assert {one.grad.device for one in model.parameters()} == {torch.device(device)}
            optimizer.zero_grad()
        results.append([torch.from_numpy(table.pull(np.arange(ROWS))), *dense.state_dict().values()])
    assert_equal(*results)


def test_resume_repeats_the_devices_dropout(small, name, tmp_path):
    def run(title, stop):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(ROWS, DIM), nn.Dropout(), nn.Linear(DIM, 1))
        est.convert(model, small, ADAGRAD, name=title, if_exists="resume").to(DEVICE)
        with small.job(title, 1).worker(0) as worker:
            optimizer = est.Optimizer(model, worker, local=torch.optim.Adam(model.parameters()))
            start = est.resume(worker, model, optimizer, torch.default_generator, directory=tmp_path)
            for ids in batches(1)[start:stop]:
                model(ids).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                worker.tick()
        return weights_of(model)

    run(name, 2)
    assert_equal(run(name, 4), run(f"{name}-whole", 4))


@counted
@pytest.mark.parametrize("has_room", [True, False])
def test_the_state_leaves_the_device_behind_the_next_step(small, name, tmp_path, monkeypatch, has_room):
    module = torch.get_device_module(DEVICE)

    def arrive(event, synchronize=module.Event.synchronize):
        assert threading.current_thread() is not threading.main_thread() and may_arrive.acquire(timeout=30)
        synchronize(event)

    def state_of(clock):
        values = torch.arange(6.0).view(2, 3) + clock
        return {"a": values.to(DEVICE).t(), "on_host": values, "b": values[0].to(DEVICE, torch.int8)}

    kept, may_arrive, job = nn.Module(), threading.Semaphore(0), small.job(name, 1, None)
    for key, value in state_of(0).items():
        kept.register_buffer(key, value)
    monkeypatch.setattr(module.Event, "synchronize", arrive)
    monkeypatch.setattr(module, "mem_get_info", lambda _: (1000 if has_room else 100, 1000))
    with job.worker(0, steps_in_flight=1) as worker:
        est.resume(worker, kept, directory=tmp_path)
        for clock in range(3):
            traffic.clear()
            worker.tick()
            assert traffic == {"down": 1 if has_room else 2}
            for buffer in kept.buffers():
                buffer.data += 1
            assert job.describe()["workers"][0]["clock"] == clock
            may_arrive.release()
            assert worker.clock == clock + 1
    with job.worker(0) as worker:
        est.resume(worker, kept, directory=tmp_path)
    assert_equal(dict(kept.state_dict()), state_of(2))


@pytest.mark.parametrize("overlap", [False, True])
def test_a_run_repeats_the_devices_dropout(small, name, tmp_path, overlap):
    def run(title, stop=None, overlap=overlap):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(ROWS, DIM), nn.Dropout(), nn.Linear(DIM, 1)).to(DEVICE)
        with est.Run(small, title, model, ADAGRAD, local=torch.optim.Adam, directory=tmp_path, overlap=overlap) as run:
            for ids in run.batches(batches(1)):
                if run.step == stop:
                    raise InterruptedError
                model(ids).square().mean().backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
        return weights_of(model)

    with pytest.raises(InterruptedError):
        run(name, 2)
    assert_equal(run(name), run(f"{name}-whole", overlap=False))


def train_run(cluster, name, directory, data, device=DEVICE):
    """Returns the weights, and for each batch whether it was pinned."""
    pinned, options = [], {"local": torch.optim.Adam, "device": device, "directory": directory}
    with est.Run(cluster, name, Clicks(2), ADAGRAD, **options) as run:
        run.module.history.pools_natively = lambda: False
        for ids in run.batches(data):
            pinned.append(ids.is_pinned())
            run.model(ids).backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
        del run.module.history.pools_natively
    return weights_of(run.module), pinned


@pytest.mark.parametrize(("is_leased", "workers"), [(False, 0), (True, 0), (False, 1), (True, 1)])
def test_a_run_takes_a_pinning_loader(small, name, tmp_path, is_leased, workers):
    data = est.PartitionDataset(None, [0], 8, lambda _: torch.cat(batches(2))) if is_leased else batches(2)
    options = {"num_workers": workers, "multiprocessing_context": "fork"} if workers else {}
    weights, pinned = train_run(small, name, tmp_path, DataLoader(data, None, pin_memory=True, **options))
    assert pinned == [True] * STEPS
    assert_equal(weights, train_run(small, f"{name}-cpu", tmp_path, batches(2), "cpu")[0])


def test_a_loaders_process_frees_no_pinned_memory_of_an_earlier_run(small, name, tmp_path):
    loader = DataLoader(batches(2), None, num_workers=1, multiprocessing_context="fork")
    loader.worker_init_fn = lambda _: gc.collect()
    gc.disable()
    try:
        train_run(small, name, tmp_path, batches(2))
        assert len(list(loader)) == STEPS and not gc.isenabled()
    finally:
        gc.enable()
    assert len(list(loader)) == STEPS and gc.isenabled()


def start_layers(cluster, name, directory, stop):
    """Returns the weights, and by how much the device's memory has grown at its peak."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(ROWS, 64), nn.Dropout(), *(nn.Linear(64, 64, bias=False) for _ in range(8)))
    module, options = torch.get_device_module(DEVICE), {"device": DEVICE, "directory": directory}
    gc.collect()
    module.reset_peak_memory_stats(DEVICE)
    before = module.memory_allocated(DEVICE)
    with est.Run(cluster, name, model, ADAGRAD, local=torch.optim.Adam, **options) as run:
        for ids in run.batches(batches(1)[:stop]):
            model(ids).sum().backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
    peak = module.max_memory_allocated(DEVICE) - before
    return weights_of(model), peak


def test_a_restart_needs_no_more_of_the_devices_memory(small, name, tmp_path):
    first, second = (start_layers(small, name, tmp_path, stop)[1] for stop in (2, 4))
    assert 3 * 8 * 64 * 64 * 4 < second < 1.1 * first


@counted
def test_a_restart_uses_the_models_device_and_not_the_current_one(small, name, tmp_path):
    from simulated import another_current_device

    with another_current_device():
        _, (weights, _) = (start_layers(small, name, tmp_path, stop) for stop in (2, 4))
    assert_equal(weights, start_layers(small, f"{name}-whole", tmp_path, 4)[0])


def test_the_script_of_the_guide_keeps_its_tables_off_the_device(small, name, monkeypatch):
    def to(tensor, *args, **kwargs):
        moved = original(tensor, *args, **kwargs)
        assert moved.is_cpu or moved.shape[:1] != (10_000,)
        return moved

    original, page = torch.Tensor.to, pathlib.Path(__file__).parents[3] / "docs/guide/gpu.md"
    monkeypatch.setattr(torch.Tensor, "to", to)
    code = page.read_text().split("```python\n")[1].split("```")[0]
    results = []
    with es.connect(small.endpoints, namespace=name) as cluster:
        for title, device in (("host", "cpu"), ("device", DEVICE), ("device", DEVICE)):
            names = {"cluster": cluster}
            exec(code.replace('"cuda"', f'"{device}"').replace('"gpu"', f'"{title}"'), names)
            assert names["run"].module[1].weight.device == torch.device(device) and names["plain"][1].weight.is_cpu
            results.append(weights_of(names["plain"]))
        results.append(weights_of(est.load(cluster, "device", names["plain"])))
    for result in results[1:]:
        torch.testing.assert_close(result, results[0])
