"""An ordinary PyTorch habit gives PyTorch's result, or raises before anything is harmed."""

import contextlib
import copy
import gc
import io
import pickle
import warnings
import weakref

import numpy as np
import pytest
import torch
from test_run import Crash, team  # noqa: F401
from test_torch_resume import crash
from torch import nn
from torch.optim.lr_scheduler import CyclicLR, LambdaLR, ReduceLROnPlateau, StepLR
from torch_models import ADAGRAD, DIM, ROWS, Net, adagrad, assert_same, batch

import evershard as es
import evershard.torch as est
from evershard._torch.tables import rules

# ruff: noqa: F811

ALL = torch.arange(ROWS).view(-1, 1).expand(-1, 3)


@pytest.fixture(autouse=True)
def lazy_rules(team):
    warnings.filterwarnings("ignore", ".*updates only the rows")


def seeded(seed=0, make=Net):
    torch.manual_seed(seed)
    return make()


def learn(model, optimizer, ids):
    optimizer.zero_grad()
    model(ids).backward()
    optimizer.step()


def local(parameters):
    return torch.optim.Adagrad(parameters, lr=0.1, initial_accumulator_value=0.1)


def undisturbed(steps):
    plain = seeded()
    optimizer = adagrad(plain)
    for step in range(steps):
        learn(plain, optimizer, batch(step))
    return plain


def open_run(team, model=None, **options):
    return est.Run(team, "run", model or seeded(), ADAGRAD, local=local, harmless=["*"], **options)


def train(run, steps, crash_at=None):
    for step in run.batches(range(steps)):
        if step == crash_at:
            raise Crash
        learn(run.model, run.optimizer, batch(step))


def saved(value):
    file = io.BytesIO()
    torch.save(value, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


def from_state(model):
    plain = Net()
    plain.load_state_dict(saved(model.state_dict()))
    return plain


COPIES = {"deepcopy": copy.deepcopy, "pickle": saved, "state": from_state, "materialize": est.materialize}


@pytest.mark.parametrize("limit", [0, 1 << 20])
@pytest.mark.parametrize("how", COPIES)
def test_a_copy_keeps_the_model_of_its_step(team, how, limit):
    with open_run(team, convert={"max_pull_bytes": limit}) as run:
        copies = []
        run.after_step(lambda: copies.append(COPIES[how](run.module)))
        train(run, 3)
    for steps, one in enumerate(copies, 1):
        assert_same(one, undisturbed(steps))
    assert b"evershard" not in pickle.dumps(copies[0]) and copies[0].item.weight is copies[0].history.weight


def test_a_replaced_copy_is_freed_without_the_collector(team):
    model = est.convert(seeded(), team, ADAGRAD)
    gc.disable()
    try:
        reference = weakref.ref(copy.deepcopy(model))
        assert reference() is None
    finally:
        gc.enable()


@pytest.mark.parametrize("options", [{"max_pull_bytes": 0}, {"unbounded": True}])
def test_rows_that_cannot_be_saved_raise_unless_the_script_drops_them(team, options):
    model = nn.Sequential(nn.Embedding(ROWS, DIM, device="meta"), nn.Linear(DIM, 1))
    est.convert(model, team, ADAGRAD, **options)
    state = model.state_dict()
    for save in (saved, copy.deepcopy):
        with pytest.raises(es.TooLarge, match="include_tables"):
            save(state)
        with pytest.raises(es.TooLarge, match="materialize"):
            save(model)
    assert not model.load_state_dict(state).missing_keys
    del state["0.weight"]
    with pytest.raises(RuntimeError, match=r"only names the tables.*strict=False"):
        model.load_state_dict(saved(state))
    assert model.load_state_dict(saved(state), strict=False).missing_keys == ["0.weight"]


@pytest.mark.parametrize(
    "habit",
    [
        *COPIES.values(),
        lambda model: model.load_state_dict(Net().state_dict()),
    ],
)
def test_a_step_that_is_not_committed_cannot_be_saved_or_overwritten(team, habit):
    with pytest.raises(RuntimeError, match="after_step"), open_run(team, resident=False) as run:
        for step in run.batches(range(3)):
            learn(run.model, run.optimizer, batch(step))
            if step == 1:
                habit(run.module)
    assert_same(est.load(team, "run", Net()), undisturbed(1))


def test_a_lookup_before_a_stale_commit_raises_unless_its_table_is_frozen(team):
    refusal = pytest.raises(RuntimeError, match=r"'run\.item' would lack this step.*staleness")
    with refusal, open_run(team, resident=False) as run:
        run.module.user.requires_grad_(False)
        for step in run.batches(range(1), staleness=1):
            learn(run.model, run.optimizer, batch(step))
            with torch.no_grad():
                assert torch.equal(run.module.user(batch(step)), seeded().user(batch(step)))
                run.module.item(batch(step))


def test_layers_that_were_loaded_without_their_rows_are_not_trained(team):
    model = est.convert(seeded(), team, ADAGRAD)
    optimizer = est.Optimizer(model, local=adagrad(model))
    old = saved(model.state_dict())
    learn(model, optimizer, batch(0))
    states = saved([model.state_dict(), optimizer.state_dict()])
    with es.connect(team.endpoints, namespace=team.namespace) as client:
        model = est.convert(seeded(), client, ADAGRAD, if_exists="resume")
        optimizer = est.Optimizer(model, local=adagrad(model))
        model.load_state_dict(old, strict=False)
        with pytest.raises(RuntimeError, match="layers of one state with the rows of another"):
            learn(model, optimizer, batch(1))
        # The tables are still at the step of these states.
        optimizer.load_state_dict(states[1])
        model.load_state_dict(states[0])
        learn(model, optimizer, batch(1))
        assert_same(model, undisturbed(2))


class Towers(Net):
    """A layer that precedes the tables."""

    def __init__(self):
        nn.Module.__init__(self)
        self.first = nn.Linear(3, DIM)
        self.items = nn.EmbeddingBag(ROWS, DIM)

    def forward(self, ids):
        return (self.first(ids / 10) * self.items(ids)).square().mean()


USES = {
    "weight": lambda model: model.first.weight.clone(),
    "call": lambda model: model(batch(9)),
    "layer": lambda model: model.first(torch.ones(3)),
    "deepcopy": lambda model: copy.deepcopy(model).first.weight,
    "pickle": lambda model: saved(model).first.weight,
    "state": lambda model: model.state_dict()["first.weight"].clone(),
}


def test_a_finished_run_has_its_layers_at_their_first_use(team):
    with open_run(team, seeded(0, Towers)) as run:
        train(run, 3)
    trained = run.materialize()
    for use in USES.values():
        with open_run(team, seeded(1, Towers)) as again:
            torch.testing.assert_close(use(again.module), use(trained))
    with open_run(team, seeded(1, Towers)) as again:
        pass
    assert torch.equal(again.module.first.weight, trained.first.weight)


@pytest.mark.parametrize("host", ["same", "new"])
def test_an_unfinished_run_has_its_layers_at_their_first_use(team, tmp_path, host):
    """Without a mirror, only the host has the layers of a killed run."""
    options = {"directory": tmp_path / "same", "mirror": host == "new", "lease": 1}
    with contextlib.suppress(Crash), open_run(team, seeded(0, Towers), **options) as run:
        train(run, 2)
        trained = run.materialize()
        crash(run.optimizer.worker)
        raise Crash
    for use in list(USES.values())[1:]:
        again = open_run(team, seeded(1, Towers), directory=tmp_path / host)
        with pytest.raises(RuntimeError, match=r"ended without a loop.*torch\.load"), again:
            torch.testing.assert_close(use(again.module), use(trained))


def test_layers_that_are_cloned_after_an_early_call_keep_their_initial_values(team):
    for crash_at in (2, None):
        with contextlib.suppress(Crash), est.Run(team, "run", seeded(), ADAGRAD, local=local) as run:
            run.model(batch(9))
            initial = run.module.head.weight.detach().clone()
            train(run, 4, crash_at)
            assert torch.equal(initial, seeded().head.weight)


def test_a_state_from_before_the_first_loop_of_a_restart_does_not_load(team):
    with contextlib.suppress(Crash), open_run(team) as run:
        train(run, 4, crash_at=2)
    with open_run(team) as run:
        pass
    assert_same(run.module, undisturbed(2))
    with open_run(team) as run:
        early = saved(run.module.state_dict())
        train(run, 4)
        with pytest.raises(RuntimeError, match="not of the initial model"):
            run.module.user.load_state_dict({key[5:]: one for key, one in early.items() if key.startswith("user.")})
    assert_same(run.module, undisturbed(4))


def test_a_finished_run_replaces_layers_that_the_script_initializes_again(team):
    with open_run(team) as run:
        train(run, 3)
    with open_run(team) as again:
        nn.init.zeros_(again.module.head.weight)
        assert_same(again.materialize(), undisturbed(3))


def with_early_copy(team, make, steps, crash_at=None, **options):
    """Each start builds other initial weights."""
    with contextlib.suppress(Crash), est.Run(team, "run", seeded(steps), ADAGRAD, local=local, **options) as run:
        early = make(run.module)
        train(run, steps, crash_at)
        if isinstance(early, dict):
            run.module.load_state_dict(early)
            return run.materialize()
        return early


EARLY = {"model": copy.deepcopy, "state": lambda model: copy.deepcopy(model.state_dict())}


@pytest.mark.parametrize("how", EARLY)
def test_a_copy_from_before_the_first_loop_keeps_the_initial_model(team, how):
    with_early_copy(team, EARLY[how], 4, crash_at=2, accept=["data"])
    with_early_copy(team, EARLY[how], 5, crash_at=3, accept=["data"])
    assert_same(with_early_copy(team, EARLY[how], 6, accept=["data"]), seeded(4))


def test_a_new_copy_of_the_trained_model_stops_the_restart(team):
    with_early_copy(team, lambda model: None, 4, crash_at=2)
    with pytest.raises(es.InexactRestart, match=r"early.*trained already.*before Run"):
        with_early_copy(team, copy.deepcopy, 4)
    with_early_copy(team, copy.deepcopy, 4, harmless=["early"])


def by_position(index):
    def change(optimizer, inner):
        return lambda: optimizer.param_groups[index].update(lr=optimizer.param_groups[index]["lr"] / 2)

    return change


def by_a_variable(optimizer, inner):
    group = optimizer.param_groups[0]

    def change():
        group["lr"] /= 2

    return change


def by_zip(optimizer, inner):
    def change():
        for group, factor in zip(optimizer.param_groups, [0.5]):
            group["lr"] *= factor

    return change


def by_each_index(optimizer, inner):
    def change():
        for at in range(len(optimizer.param_groups)):
            optimizer.param_groups[at]["lr"] /= 2

    return change


def by_a_loop_that_logs(optimizer, inner):
    def change():
        for group in optimizer.param_groups:
            group["lr"] = group["lr"] / 2 + 0 * sum(one["lr"] for one in optimizer.param_groups)

    return change


def by_a_plateau(optimizer, inner):
    scheduler = ReduceLROnPlateau(inner, patience=0)
    return lambda: scheduler.step(1.0)


CHANGES = {
    "first": by_position(0),
    "last": by_position(-1),
    "variable": by_a_variable,
    "zip": by_zip,
    "each index": by_each_index,
    "loop": by_a_loop_that_logs,
    "scheduler": lambda optimizer, inner: StepLR(inner, 1, 0.5).step,
    "warm-up": lambda optimizer, inner: LambdaLR(inner, lambda step: step / 4).step,
    "plateau": by_a_plateau,
}


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")
@pytest.mark.parametrize("how", CHANGES)
def test_a_rate_reaches_the_tables_and_the_layers_through_a_restart(team, how):
    def script(model, optimizer, inner, epochs, batches, crash_at=None):
        change = CHANGES[how](optimizer, inner)
        for epoch in epochs(4):
            for step in batches(range(2)):
                if (epoch, step) == crash_at:
                    raise Crash
                learn(model, optimizer, batch(step))
            change()

    plain = seeded()
    optimizer = adagrad(plain)
    script(plain, optimizer, optimizer, range, list)
    for crash_at in ((2, 0), None):
        with contextlib.suppress(Crash), open_run(team) as run:
            script(run.model, run.optimizer, run.optimizer.local_optimizer, run.epochs, run.batches, crash_at)
    assert_same(run.module, plain)


def test_a_local_scheduler_also_cycles_the_tables_momentum(team):
    models = [est.convert(seeded(), team, es.SGD(lr=0.1, momentum=0.9)), seeded()]
    for model in models:
        inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        optimizer = est.Optimizer(model, local=inner) if model is models[0] else inner
        scheduler = CyclicLR(inner, 0.01, 0.1, 2)
        for _ in range(4):
            learn(model, optimizer, ALL)
            scheduler.step()
    assert_same(*models)


@pytest.mark.parametrize("how", ["first", "last", "variable", "zip", "scheduler"])
def test_a_rate_that_cannot_reach_both_is_undone(team, how):
    model = est.convert(seeded(), team, ADAGRAD)
    inner = torch.optim.Adam(model.parameters())
    optimizer = est.Optimizer(model, local=inner)
    change = CHANGES[how](optimizer, inner)
    learn(model, optimizer, batch(0))
    change()
    with pytest.raises(RuntimeError, match="is undone"):
        optimizer.state_dict()
    assert [group["lr"] for group in optimizer.param_groups] == [0.1, 0.001]


def rebuilding(team, rule, make, crash_at=None, is_after_step=False):
    with contextlib.suppress(Crash), est.Run(team, "run", seeded(), rule, local=make, harmless=["*"]) as run:
        for step in run.batches(range(5)):
            if step == 2 and not is_after_step:
                run.rebuild_optimizer(lr=0.05)
            learn(run.model, run.optimizer, ALL.roll(step, 0) if step else ALL)
            if step == 1 and is_after_step:
                run.rebuild_optimizer(lr=0.05)
            if step == crash_at:
                raise Crash
    return run.module


@pytest.mark.parametrize("is_after_step", [False, True])
@pytest.mark.parametrize(
    "rule, make",
    [
        (ADAGRAD, local),
        (es.Adam(lr=0.1, eps=1e-3), lambda some: torch.optim.Adam(some, 0.1, eps=1e-3)),
        (es.SGD(lr=0.1, momentum=0.5, dampening=0.5), lambda some: torch.optim.SGD(some, 0.1, 0.5, 0.5)),
    ],
    ids=["Adagrad", "Adam", "SGD"],
)
def test_a_rebuilt_optimizer_starts_afresh_wherever_it_crashes(team, rule, make, is_after_step):
    plain = seeded()
    for step in range(5):
        if step in (0, 2):
            optimizer = make(plain.parameters())
            optimizer.param_groups[0]["lr"] = 0.05 if step else 0.1
        learn(plain, optimizer, ALL)
    for crash_at in (1, 2, 3, None):
        model = rebuilding(team, rule, make, crash_at, is_after_step)
    assert_same(model, plain)


def test_a_reset_covers_row_wise_sums_and_dense_tensors(team, monkeypatch):
    monkeypatch.setattr(rules, "CHUNK_VALUES", 1)
    rule = es.Adagrad(lr=0.1, initial_accumulator=0.5, rowwise=True)
    table = team.create_table("rows", DIM, rule, es.Zeros())
    tensor = team.create_tensor("dense", (2, DIM), optimizer=ADAGRAD)
    ids = np.array([3, 2**64 - 1, *range(10, 30)], np.uint64)
    steps = []
    for _ in range(2):
        table.push(ids, np.ones((len(ids), DIM)))
        tensor.push(np.ones((2, DIM)))
        rules.reset_state(table)
        rules.reset_state(tensor)
        steps.append(np.concatenate([table.pull(ids), tensor.pull()]))
    np.testing.assert_allclose(steps[1], 2 * steps[0], rtol=1e-6)


@pytest.mark.parametrize("how", ["new", "round trip", "keeps", "loads"])
def test_a_second_optimizer_has_the_state_that_it_would_have_in_pytorch(team, how):
    model = est.convert(seeded(), team, ADAGRAD)
    plain = seeded()
    first = est.Optimizer(model, local=adagrad(model))
    theirs = adagrad(plain)
    learn(model, first, batch(0))
    learn(plain, theirs, batch(0))
    state = first.state_dict()
    inner = adagrad(model)
    second = est.Optimizer(model, local=inner, keep_table_state=how == "keeps")
    if how == "keeps":
        inner.load_state_dict(state["local"])
    elif how != "new":
        second.load_state_dict(state if how == "loads" else second.state_dict())
    learn(model, second, batch(1))
    learn(plain, theirs if how in ("keeps", "loads") else adagrad(plain), batch(1))
    assert_same(model, plain)


def test_a_second_optimizer_in_a_job_resets_nothing(team):
    model = est.convert(seeded(), team, ADAGRAD)
    with team.job("job", 1).worker(0) as worker:
        learn(model, est.Optimizer(model, worker, local=adagrad(model)), batch(0))
        worker.tick()
        with pytest.raises(RuntimeError, match="keep_table_state=True"):
            learn(model, est.Optimizer(model, worker, local=adagrad(model)), batch(1))


@pytest.mark.parametrize(
    "initialize, is_refused",
    [
        (lambda weight: nn.init.normal_(weight, std=0.1), False),
        (nn.init.xavier_uniform_, False),
        (lambda weight: weight.data[1:].uniform_(), False),
        (lambda weight: weight.data.mul_(0.1), True),
        (lambda weight: weight.data[3].normal_(), True),
    ],
)
def test_an_initialization_reaches_only_a_new_table(team, initialize, is_refused):
    def start(crash_at=None):
        client = es.connect(team.endpoints, namespace=team.namespace)
        model = est.convert(seeded(), client, ADAGRAD, name="run", if_exists="resume")
        initialize(model.item.weight)
        with contextlib.suppress(Crash), est.Run(client, "run", model, local=local, harmless=["*"]) as run:
            train(run, 4, crash_at)

    plain = seeded()
    initialize(plain.item.weight)
    optimizer = adagrad(plain)
    for step in range(2 if is_refused else 4):
        learn(plain, optimizer, batch(step))
    start(crash_at=2)
    with pytest.raises(RuntimeError, match=r"write before convert\(\)") if is_refused else contextlib.nullcontext():
        start()
    assert_same(est.load(team, "run", Net()), plain)


@pytest.mark.parametrize("rule, reason", [(ADAGRAD, "is not finished"), (None, "only for reading")])
def test_plain_rows_do_not_replace_those_of_an_unfinished_run(team, rule, reason):
    with contextlib.suppress(Crash), open_run(team) as run:
        train(run, 4, crash_at=2)
    model = est.convert(Net(), team, rule, name="run", if_exists="resume")
    with pytest.raises(RuntimeError, match=reason):
        model.load_state_dict(seeded().state_dict())
    assert_same(est.load(team, "run", Net()), undisturbed(2))


def test_two_models_do_not_train_one_table(team):
    first = est.convert(seeded(), team, ADAGRAD)
    with pytest.raises(es.Conflict, match="another model of this process"):
        est.convert(seeded(), team, ADAGRAD)
    second = est.convert(seeded(1), team, ADAGRAD, if_exists="resume")
    learn(second, est.Optimizer(second), batch(0))
    with pytest.raises(RuntimeError, match=r"its own convert\(name="):
        learn(first, est.Optimizer(first), batch(0))


@pytest.mark.parametrize(
    "device, options, initialize",
    [
        ("meta", {}, lambda weight: nn.init.normal_(weight, std=0.01)),
        ("meta", {}, lambda weight: weight.data.normal_(std=0.01)),
        ("meta", {}, lambda weight: setattr(weight, "data", torch.randn_like(weight) * 0.01)),
        ("cpu", {"unbounded": True}, lambda weight: nn.init.uniform_(weight, -1.7, 1.7)),
        ("cpu", {"admission": es.Admission(filter_freq=2)}, lambda weight: weight.data.normal_(std=0.1)),
    ],
)
def test_generated_rows_do_not_ignore_the_scripts_initialization(team, device, options, initialize):
    def build(is_initialized):
        module = nn.Embedding(ROWS, DIM, padding_idx=0, device=device)
        if is_initialized:
            initialize(module.weight)
        return module

    for model in (build(True), copy.deepcopy(build(True)))[: 1 + (device == "meta")]:
        with pytest.raises(ValueError, match=r"initializer=es\.Normal"):
            est.convert(model, team, ADAGRAD, **options)
    assert not team.tables()
    for model in (copy.deepcopy(build(False)), build(False), build(True)):
        est.convert(model, team, ADAGRAD, if_exists="resume", **options)


def test_each_table_has_rows_of_its_own_unless_it_exists(team):
    def rows(name, **options):
        return est.Embedding(1000, DIM, table=name, cluster=team, optimizer=ADAGRAD, **options)(torch.arange(1000))

    assert 0.9 < rows("a").std() < 1.1 and not torch.equal(rows("a"), rows("b"))
    assert not torch.equal(*(rows(name, initializer=es.Normal()) for name in "cd"))
    assert torch.equal(*(rows(name, initializer=es.Normal(seed=0)) for name in "ef"))
    assert torch.equal(rows("e", initializer=es.Normal()), rows("f", initializer=es.Normal(seed=0)))
    assert not np.array_equal(*(team.create_tensor(name, (4, 4), initializer=es.Glorot()).pull() for name in "gh"))
    team.create_table("zeros", DIM, ADAGRAD)
    assert not rows("zeros").any()
    with pytest.raises(es.Conflict, match="optimizer is") as caught:
        team.create_table("e", DIM, es.SGD(), es.Normal())
    assert "initializer is" not in str(caught.value)


def test_a_batch_of_only_padding_gives_a_gradient_of_zeros(team):
    model = est.convert(nn.ModuleList([nn.Embedding(ROWS, DIM, 0), nn.EmbeddingBag(ROWS, DIM)]), team, ADAGRAD)
    optimizer = est.Optimizer(model)
    nothing = torch.zeros(2, dtype=torch.long)
    (model[0](nothing).sum() + model[1](nothing[:0], nothing).sum()).backward()
    assert [module.weight.grad.abs().sum().item() for module in model] == [0, 0]
    optimizer.step()


def test_lazy_layers_train_and_restart(team):
    class Lazy(Net):
        def __init__(self):
            super().__init__()
            self.head = nn.LazyLinear(1)
            self.unused = nn.LazyBatchNorm1d()

    def sgd(parameters):
        return torch.optim.SGD(parameters, 0.1)

    plain = seeded(0, Lazy)
    optimizer = sgd(plain.parameters())
    for step in range(4):
        learn(plain, optimizer, batch(step))
    for crash_at in (2, None):
        with contextlib.suppress(Crash), est.Run(team, "run", seeded(0, Lazy), es.SGD(lr=0.1), local=sgd) as run:
            train(run, 4, crash_at)
    torch.testing.assert_close(run.module(batch(9)), plain(batch(9)))
