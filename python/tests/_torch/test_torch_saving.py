"""Rows and optimizer state follow `state_dict()`, with an undisturbed plain run as the oracle."""

import copy
import io
import json

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch_models import ADAGRAD, DIM, ROWS, Net, adagrad, assert_same, batch, learn, pair

import evershard as es
import evershard.torch as est

pytestmark = pytest.mark.filterwarnings("error::UserWarning:evershard")


@pytest.fixture(scope="module")
def cluster(binary):
    """A checkpoint has all tables of its cluster, so these tests keep theirs apart."""
    with es.local(1, 1, durability="memory") as cluster:
        yield cluster


def run(model, optimizer, steps, scheduler=None):
    for step in steps:
        model(batch(step)).backward()
        optimizer.step()
        optimizer.zero_grad()
        if scheduler:
            scheduler.step()


def through_a_file(value):
    file = io.BytesIO()
    torch.save(value, file)
    return torch.load(io.BytesIO(file.getvalue()))


def undisturbed(steps):
    torch.manual_seed(0)
    plain = Net()
    run(plain, adagrad(plain), range(steps))
    return plain


def start(cluster, name, target, kind="small"):
    """What a script does at each start."""
    torch.manual_seed(0)
    model = est.convert(
        Net(), cluster, ADAGRAD, name=name, if_exists="resume", max_pull_bytes=0 if kind == "large" else 1 << 20
    )
    if kind == "dense":
        est.DenseParameters(model, cluster, name, optimizer=ADAGRAD)
    checkpoints = est.include_tables(model, target / "tables", prune_with=target)
    return model, est.Optimizer(model, local=None if kind == "dense" else adagrad(model)), checkpoints


@pytest.mark.parametrize("kind", ["small", "large", "dense"])
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_a_resumed_run_equals_an_undisturbed_one(cluster, name, tmp_path, kind, order):
    parts = start(cluster, name, tmp_path, kind)[:2]
    run(*parts, range(3))
    saved = through_a_file([part.state_dict() for part in parts])
    assert len(cluster.checkpoints((tmp_path / "tables").as_uri())) == 1
    assert ("user.weight" in saved[0]) == (kind != "large")
    run(*parts, range(3, 5))
    with es.connect(cluster.endpoints) as restarted:
        parts = start(restarted, name, tmp_path, kind)[:2]
        for at in order:
            parts[at].load_state_dict(saved[at])
        run(*parts, range(3, 6))
        assert_same(parts[0], undisturbed(6))


@pytest.mark.parametrize("at", [0, 1])
def test_model_and_optimizer_load_apart(cluster, name, tmp_path, at):
    torch.manual_seed(0)
    plain = Net()
    runs = [start(cluster, name, tmp_path)[:2], (plain, adagrad(plain))]
    for parts in runs:
        run(*parts, range(2))
        saved = copy.deepcopy(parts[at].state_dict())
        run(*parts, range(2, 4))
        parts[at].load_state_dict(saved)
        run(*parts, range(4, 6))
    assert_same(runs[0][0], plain)


def test_a_round_trip_between_the_loads_causes_no_second_restore(cluster, name, tmp_path):
    """The order of the transformers Trainer."""
    model, optimizer, _ = start(cluster, name, tmp_path, "large")
    run(model, optimizer, range(2))
    saved = through_a_file([model.state_dict(), optimizer.state_dict()])
    run(model, optimizer, [9])
    model.load_state_dict(saved[0])
    number = model.user.table.number
    optimizer.load_state_dict(optimizer.state_dict())
    optimizer.load_state_dict(saved[1])
    assert model.user.table.number == number
    run(model, optimizer, range(2, 4))
    assert_same(model, undisturbed(4))


def test_rows_that_come_with_an_optimizer_state_are_reported(cluster, name, tmp_path):
    model, optimizer, _ = start(cluster, name, tmp_path, "large")
    saved = optimizer.state_dict()
    run(model, optimizer, range(1))
    optimizer.load_state_dict(saved)
    with pytest.raises(RuntimeError, match="also restored the rows"):
        optimizer.step()


def test_a_constructed_module_resumes_on_a_new_cluster(cluster, name, tmp_path):
    safetensors = pytest.importorskip("safetensors.torch")
    ids, trained = torch.tensor([-5, 2**62]), []

    def make(cluster):
        module = est.Embedding(table=cluster.create_table(name, DIM, ADAGRAD, es.Zeros()))
        est.include_tables(module, tmp_path)
        return module

    first = make(cluster)
    learn(first, first(ids).sum())
    saved = safetensors.save(first.state_dict())
    with es.local(1, 2) as other:
        second = make(other)
        second.load_state_dict(safetensors.load(saved))
        for module in (first, second):
            learn(module, module(ids).sum())
            trained.append(module(ids))
    assert torch.equal(*trained) and trained[0].all()


def test_only_the_saver_rolls_back_without_include_tables(cluster, name):
    ours, plain = pair(cluster, name)
    optimizer = est.Optimizer(ours, local=adagrad(ours))
    saved = through_a_file([ours.state_dict(), optimizer.state_dict()])
    run(ours, optimizer, range(2))
    for rule in (None, ADAGRAD):
        other = est.convert(Net(), cluster, rule, name=name, if_exists="resume")
        with pytest.raises(RuntimeError, match=r"restored no rows.*include_tables.*strict=False"):
            other.load_state_dict(saved[0])
        assert "user.weight" in other.load_state_dict(saved[0], strict=False).missing_keys
        assert torch.equal(other.head.weight, plain.head.weight)
        # The tables have this state's rows already.
        other.load_state_dict(ours.state_dict())
        assert_same(other, undisturbed(2))
    assert_same(ours, undisturbed(2))
    ours.load_state_dict(saved[0])
    assert_same(ours, plain)
    optimizer.load_state_dict(saved[1])
    with pytest.raises(RuntimeError, match=r"was not restored.*include_tables"):
        run(ours, optimizer, [0])
    assert_same(ours, plain)


class Exported(Net):
    def save_pretrained(self):
        return self.state_dict()


@pytest.mark.parametrize("limit", [0, 1 << 20])
def test_the_state_of_a_jobs_model_has_its_rows(cluster, name, limit):
    model = est.convert(Exported(), cluster, ADAGRAD, name=name, max_pull_bytes=limit)
    with cluster.job(name, 1).worker(0) as worker:
        run(model, est.Optimizer(model, worker), [0])
        worker.tick()
        for state in (model.state_dict(), model.save_pretrained()):
            torch.testing.assert_close(state["user.weight"], est.materialize(model).user.weight)


@pytest.mark.parametrize("kind", ["small", "large", "dense"])
@pytest.mark.parametrize("apart", ["name", "namespace"])
def test_a_trial_continues_from_the_state_of_another(cluster, name, tmp_path, kind, apart):
    with es.connect(cluster.endpoints, namespace=name if apart == "namespace" else None) as client:
        # The small trials share a directory, and the others have one each.
        theirs = start(cluster, name, tmp_path / "theirs", kind)[:2]
        own_name = name if apart == "namespace" else f"{name}-own"
        ours = start(client, own_name, tmp_path / ("theirs" if kind == "small" else "ours"), kind)[:2]
        run(*ours, [8, 9])
        run(*theirs, range(3))
        saved = through_a_file([part.state_dict() for part in theirs])
        run(*theirs, [3])
        for part, state in zip(ours, saved):
            part.load_state_dict(state)
        run(*ours, range(3, 6))
        assert_same(ours[0], undisturbed(6))
        assert_same(theirs[0], undisturbed(4))


def test_rows_of_another_namespace_load_without_include_tables(cluster, name):
    theirs = est.convert(undisturbed(2), cluster, ADAGRAD, name=name)
    with es.connect(cluster.endpoints, namespace=name) as client:
        ours, plain = pair(client, name)
        with pytest.raises(RuntimeError, match="restored no rows"):
            est.convert(Net(), client, name=name).load_state_dict(theirs.state_dict())
        assert_same(ours, plain)
        ours.load_state_dict(theirs.state_dict())
        assert_same(ours, undisturbed(2))


@pytest.mark.filterwarnings("ignore:.*updates only the rows")
def test_a_table_of_another_name_loads_whole_or_not_at_all(cluster, name, tmp_path):
    def make(key, rule=ADAGRAD, dim=DIM):
        model = est.convert(nn.Embedding(ROWS, dim, device="meta"), cluster, rule, name=name + key, max_pull_bytes=0)
        est.include_tables(model, tmp_path)
        return model

    theirs, ours = make("a"), make("b", es.SGD(lr=0.1, momentum=0.5))
    empty = theirs.state_dict()
    learn(theirs, theirs(torch.arange(ROWS)).sum())
    learn(ours, ours([2]).sum())
    for state, text in ((theirs.state_dict(), "optimizer state"), (empty, "initial values")):
        with pytest.raises(ValueError, match=text):
            ours.load_state_dict(state)
    assert ours.table.size() == 1
    alike = make("c")
    alike.load_state_dict(theirs.state_dict())
    assert_same(alike, est.materialize(theirs))
    with pytest.raises(ValueError, match="has dim"):
        make("d", dim=2).load_state_dict(empty)


def test_a_released_checkpoint_of_a_wrapped_model_loads_into_new_tables(cluster, name, tmp_path):
    parts = start(cluster, f"{name}._orig_mod", tmp_path)[:2]
    run(*parts, range(3))
    saved = through_a_file([part.state_dict() for part in parts])
    for entry in (entry for entry in saved[1]["state"].values() if "table" in entry):
        record = json.loads(bytes(entry["table"].tolist()))
        text = json.dumps({key: record[key] for key in ("stamp", "checkpoint")})
        entry["table"] = torch.tensor(list(text.encode()), dtype=torch.uint8)
    for key in ("user", "item"):
        cluster.drop_table(f"{name}._orig_mod.{key}")
    parts = start(cluster, name, tmp_path)[:2]
    for part, state in zip(parts, saved):
        part.load_state_dict(state)
    run(*parts, range(3, 6))
    assert_same(parts[0], undisturbed(6))


def test_released_states_load(cluster, name, tmp_path):
    model, optimizer, _ = start(cluster, name, tmp_path)
    table = model.user.table
    state = {"_extra_state": {"table": table.name, "number": table.number, "dim": DIM}}
    assert model.user.load_state_dict(state, strict=False).missing_keys == ["weight"]
    local = adagrad(model).state_dict()
    groups = [{"params": [0, 1], "lr": 0.25}, {**local["param_groups"][0], "params": [2, 3]}]
    optimizer.load_state_dict({"state": {}, "param_groups": groups, "local": local})
    assert [group["lr"] for group in optimizer.param_groups] == [0.25, 0.1]


def test_checkpoints_are_pruned_with_their_files(cluster, name, tmp_path):
    model, optimizer, checkpoints = start(cluster, name, tmp_path, "large")
    elsewhere = copy.deepcopy(model.state_dict())
    for step in range(4):
        run(model, optimizer, [step])
        torch.save([model.state_dict(), optimizer.state_dict()], tmp_path / f"{step}.pt")
        (tmp_path / f"{step - 2}.pt").unlink(missing_ok=True)
    assert len(cluster.checkpoints(checkpoints.url)) == 4
    model, optimizer, checkpoints = start(cluster, name, tmp_path, "large")
    assert len(checkpoints.prune()) == 1 and len(cluster.checkpoints(checkpoints.url)) == 3
    for saved, steps in ((torch.load(tmp_path / "2.pt")[0], 3), (elsewhere, 0)):
        model.load_state_dict(saved)
        assert_same(model, undisturbed(steps))
    cluster.checkpoint(checkpoints.url, "manual")
    assert len(checkpoints.prune(unsaved=True)) == 1 and len(cluster.checkpoints(checkpoints.url)) == 3


def test_a_monitor_rolls_back_what_others_wrote(cluster, name, tmp_path):
    plain = pair(cluster, name)[1]
    with es.connect(cluster.endpoints) as client:
        monitor = est.convert(Net(), client, name=name, max_pull_bytes=0)
        est.include_tables(monitor, tmp_path)
        saved = monitor.user.state_dict()
        for _ in range(2):
            cluster.table(f"{name}.user").clear()
            monitor.user.load_state_dict(saved)
            assert_same(monitor.user, plain.user)


def test_a_job_is_refused(cluster, name, tmp_path):
    model, optimizer, _ = start(cluster, name, tmp_path, "dense")
    with cluster.job(name, 1).worker(0) as optimizer.worker:
        for part in (model.user, model.head, optimizer):
            with pytest.raises(ValueError, match="checkpoints="):
                part.state_dict()


def test_a_job_resumes_from_a_checkpoint_of_the_cluster(binary, tmp_path):
    with es.local(1, 1, durability="memory") as cluster:
        saved = []
        for last in (5, 6):
            if saved:
                cluster.restore(tmp_path.as_uri(), "step-3")
            torch.manual_seed(0)
            model = est.convert(Net(), cluster, ADAGRAD, if_exists="resume")
            with cluster.job("job", 1).worker(0) as worker:
                optimizer = est.Optimizer(model, worker, local=adagrad(model))
                if saved:
                    model.load_state_dict(saved[0])
                    optimizer.load_state_dict(saved[1])
                while worker.clock < last:
                    run(model, optimizer, [worker.clock])
                    worker.tick()
                    if worker.clock == 3:
                        cluster.checkpoint(tmp_path.as_uri(), "step-3")
                        saved = through_a_file([model.state_dict(), optimizer.state_dict()])
        assert_same(model, undisturbed(6))


@pytest.mark.parametrize("kind", ["small", "large"])
def test_distributed_checkpoint(cluster, name, tmp_path, kind):
    states = pytest.importorskip("torch.distributed.checkpoint.state_dict")
    dcp = torch.distributed.checkpoint
    parts = start(cluster, name, tmp_path, kind)[:2]
    run(*parts, range(3))
    dcp.save(dict(zip("mo", states.get_state_dict(*parts))), checkpoint_id=tmp_path / "dcp")
    run(*parts, range(3, 5))
    # The records of the new state are longer than those in the files.
    (tmp_path / "moved").mkdir()
    (tmp_path / "tables").rename(tmp_path / "moved" / "tables")
    parts = start(cluster, name, tmp_path / "moved", kind)[:2]
    loaded = dict(zip("mo", states.get_state_dict(*parts)))
    dcp.load(loaded, checkpoint_id=tmp_path / "dcp")
    states.set_state_dict(*parts, model_state_dict=loaded["m"], optim_state_dict=loaded["o"])
    run(*parts, range(3, 6))
    assert_same(parts[0], undisturbed(6))


@pytest.fixture
def dcp():
    pytest.importorskip("torch.distributed.checkpoint.state_dict")
    return torch.distributed.checkpoint


def released_state(model):
    """The model's state as version 0.1.1 saved it."""
    saved = model.head.state_dict(prefix="head.")
    for key in ("user", "item", "history"):
        table = getattr(model, key).table
        record = json.dumps({"table": table.name, "number": table.number, "dim": DIM})
        saved[f"{key}._extra_state"] = torch.tensor(list(record.encode()), dtype=torch.uint8)
    return saved


@pytest.mark.parametrize("includes_tables", [False, True])
def test_a_released_distributed_checkpoint_loads(cluster, name, tmp_path, dcp, includes_tables):
    model = pair(cluster, name)[0]
    local = adagrad(model)
    run(model, est.Optimizer(model, local=local), range(3))
    groups = [{"params": [0, 1], "lr": 0.1}, {**local.state_dict()["param_groups"][0], "params": [2, 3]}]
    saved = {"m": released_state(model), "o": {"state": {}, "param_groups": groups, "local": local.state_dict()}}
    dcp.save(saved, checkpoint_id=tmp_path / "dcp")
    model = est.convert(Net(), cluster, ADAGRAD, name=name, if_exists="resume")
    if includes_tables:
        est.include_tables(model, tmp_path / "tables")
    optimizer = est.Optimizer(model, local=adagrad(model))
    state = model.state_dict()
    dcp.load({"m": state, "o": optimizer}, checkpoint_id=tmp_path / "dcp")
    with pytest.raises(RuntimeError, match="only names the tables"):
        model.load_state_dict(state)
    model.load_state_dict(state, strict=False)
    run(model, optimizer, range(3, 6))
    assert_same(model, undisturbed(6))


def test_rows_added_to_a_released_state_load(cluster, name):
    model, plain = pair(cluster, name)[0], undisturbed(2)
    model.load_state_dict({**released_state(model), **plain.state_dict()})
    assert_same(model, plain)


def test_a_plain_distributed_checkpoint_needs_load_state_dict(cluster, name, tmp_path, dcp):
    model, plain = pair(cluster, name)[0], undisturbed(2)
    dcp.save(plain.state_dict(), checkpoint_id=tmp_path)
    loaded = model.state_dict()
    dcp.load(loaded, checkpoint_id=tmp_path)
    with pytest.raises(RuntimeError, match="did not change table"):
        model(batch(0))
    dcp.state_dict.set_model_state_dict(model, loaded)
    assert_same(model, plain)


def test_a_plain_distributed_checkpoint_does_not_lose_the_tables_optimizer_state(cluster, name, tmp_path, dcp):
    model, plain = pair(cluster, name)
    states = [dcp.state_dict.get_state_dict(one, adagrad(one)) for one in (plain, model)]
    dcp.save(dict(zip("mo", states[0])), checkpoint_id=tmp_path)
    with pytest.raises(dcp.CheckpointException, match="load the plain model and its optimizer first"):
        dcp.load(dict(zip("mo", states[1])), checkpoint_id=tmp_path)


def test_a_distributed_checkpoint_that_does_not_fit_is_refused(cluster, name, tmp_path, dcp):
    model, plain = pair(cluster, name, lambda: nn.Embedding(ROWS, DIM))
    dcp.save({"o": adagrad(plain)}, checkpoint_id=tmp_path)
    for wanted in ({"m": model}, {"o": est.Optimizer(model)}):
        with pytest.raises(dcp.CheckpointException, match="Missing key"):
            dcp.load(wanted, checkpoint_id=tmp_path)


def test_creating_optimizer_state_leaves_the_tables_alone(cluster, name):
    states = pytest.importorskip("torch.distributed.checkpoint.state_dict")
    ours, plain = pair(cluster, name, lambda: nn.Embedding(ROWS, DIM, sparse=True), es.SGD(lr=1.0, momentum=0.5))
    optimizer = est.Optimizer(ours)
    for _ in range(2):
        ours(torch.arange(ROWS)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        states.get_state_dict(ours, optimizer)
    torch.testing.assert_close(ours.weight.detach().clone(), plain.weight.detach() - 2.5)


class Full(Net):
    """Uses every row in each step, so that lazy rules equal PyTorch's."""

    def forward(self, ids):
        return super().forward(ids) + (self.user.weight * self.item.weight).sin().mean()


RULES = {
    "Adagrad": (ADAGRAD, {"initial_accumulator_value": 0.1}),
    "Adam": (es.Adam(lr=0.1), {}),
    "SGD": (es.SGD(lr=0.1, momentum=0.9, dampening=0.5), {"momentum": 0.9, "dampening": 0.5}),
    "RMSprop": (es.RMSprop(lr=0.1, eps=0.01, momentum=0.5), {"eps": 0.01, "momentum": 0.5}),
}


@pytest.mark.filterwarnings("ignore:.*updates only the rows")
@pytest.mark.parametrize("kind", RULES)
def test_a_plain_run_continues(cluster, name, kind):
    def prepare(model, wrap):
        optimizer = wrap(getattr(torch.optim, kind)(model.parameters(), lr=0.1, **RULES[kind][1]))
        return model, optimizer, CosineAnnealingLR(optimizer, 10)

    ours, plain = pair(cluster, name, Full, RULES[kind][0])
    theirs = prepare(plain, lambda optimizer: optimizer)
    run(*theirs[:2], range(3), theirs[2])
    converted = prepare(ours, lambda optimizer: est.Optimizer(ours, local=optimizer))
    for part, source in zip(converted, theirs):
        part.load_state_dict(through_a_file(source.state_dict()))
    for parts in (converted, theirs):
        run(*parts[:2], range(3, 6), parts[2])
    assert_same(ours, plain)


def test_a_plain_state_loads_into_the_local_optimizer_before_it_is_wrapped(cluster, name):
    ours, plain = pair(cluster, name)
    theirs, local = adagrad(plain), adagrad(ours)
    run(plain, theirs, range(3))
    ours.load_state_dict(plain.state_dict())
    local.load_state_dict(through_a_file(theirs.state_dict()))
    run(plain, theirs, [3])
    run(ours, est.Optimizer(ours, local=local), [3])
    assert_same(ours, plain)


def test_optimizer_state_is_imported_with_the_clusters_credentials(binary):
    with es.local(1, 1, durability="memory", tls=True) as secured:
        test_a_run_continues_in_the_process_that_converts_it(secured, "model")


def test_a_run_continues_in_the_process_that_converts_it(cluster, name):
    torch.manual_seed(0)
    model = Net()
    before = adagrad(model)
    run(model, before, range(3))
    optimizer = est.Optimizer(est.convert(model, cluster, ADAGRAD, name=name), local=adagrad(model))
    optimizer.load_state_dict(before.state_dict())
    run(model, optimizer, range(3, 6))
    assert_same(model, undisturbed(6))


def test_a_local_optimizer_does_not_continue_without_the_tables_part(cluster, name):
    model = Net()
    before = torch.optim.Adam(model.parameters())
    run(model, before, range(1))
    est.convert(model, cluster, ADAGRAD, name=name)
    with pytest.raises(ValueError, match="build a new one"):
        est.Optimizer(model, local=before)
    with pytest.raises(ValueError, match=r"saved learning rate 0\.5"):
        adagrad(model).load_state_dict(torch.optim.Adagrad(Net().parameters(), 0.5).state_dict())


def test_the_state_of_another_rule_is_refused(cluster, name):
    ours, plain = pair(cluster, name)
    start_rows, theirs = ours.user.table.pull(np.arange(ROWS)), torch.optim.Adam(plain.parameters())
    run(plain, theirs, range(1))
    with pytest.raises(ValueError, match="does not fit its rule"):
        est.Optimizer(ours, local=torch.optim.Adam(ours.parameters())).load_state_dict(theirs.state_dict())
    np.testing.assert_array_equal(ours.user.table.pull(np.arange(ROWS)), start_rows)
