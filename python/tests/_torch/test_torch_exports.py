"""An exported model has its rows or says so, and rows that a loader has made up never replace trained ones.

frameworks/check_exports.py has the real loaders.
"""

import copy

import pytest
import torch
from torch_models import ADAGRAD, Net, adagrad, assert_same, batch

import evershard as es
import evershard.torch as est
from evershard._torch.layers import decode
from evershard._torch.tables import made_up

pytestmark = pytest.mark.filterwarnings("error::UserWarning:evershard")


@pytest.fixture(scope="module")
def cluster(binary):
    """A checkpoint has all tables of its cluster, so these tests keep theirs apart."""
    with es.local(1, 1, durability="memory") as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def forgetting():
    """Other tests draw the same random rows."""
    yield
    made_up._known.clear()


class Exported(Net):
    def save_pretrained(self):
        return copy.deepcopy(self.state_dict())


def train(model, optimizer, steps):
    for step in steps:
        model(batch(step)).backward()
        optimizer.step()
        optimizer.zero_grad()


def start(cluster, name, target=None, **options):
    torch.manual_seed(0)
    model = est.convert(Exported(), cluster, ADAGRAD, name=name, if_exists="resume", max_pull_bytes=0, **options)
    if target is not None:
        est.include_tables(model, target)
    return model, est.Optimizer(model, local=adagrad(model))


def undisturbed(steps):
    torch.manual_seed(0)
    plain = Net()
    train(plain, adagrad(plain), range(steps))
    return plain


def without_rows(model):
    """As release 0.9.0 saved a large model."""
    state = {key: one for key, one in model.state_dict().items() if key.startswith("head.")}
    return {**state, **{f"{key}._extra_state": getattr(model, key).get_extra_state() for key in ("user", "item")}}


def from_pretrained(state):
    """A loader that fills in the missing rows."""
    torch.manual_seed(1)
    plain = Net()
    plain.load_state_dict(state, strict=False)
    for key in ("user", "item"):
        made_up.remember(plain.get_submodule(key).weight, decode(state[f"{key}._extra_state"]), is_certain=True)
    return plain


@pytest.mark.parametrize("is_reloaded", [False, True])
def test_an_export_has_large_tables_and_resumes(cluster, name, tmp_path, is_reloaded):
    model, optimizer = start(cluster, name, tmp_path)
    train(model, optimizer, range(2))
    saved = model.save_pretrained()
    slots = copy.deepcopy(optimizer.state_dict())
    assert "user.weight" not in model.state_dict()
    plain = Net()
    plain.load_state_dict(saved)
    assert_same(plain, undisturbed(2))
    train(model, optimizer, [9])
    model.load_state_dict(plain.state_dict() if is_reloaded else saved)
    number = model.user.table.number
    optimizer.load_state_dict(slots)
    assert is_reloaded or model.user.table.number == number
    train(model, optimizer, range(2, 4))
    assert_same(model, undisturbed(4))


def test_other_rows_than_those_of_an_optimizer_state_are_reported(cluster, name, tmp_path):
    model, optimizer = start(cluster, name, tmp_path)
    slots = optimizer.state_dict()
    model.load_state_dict(undisturbed(1).state_dict())
    optimizer.load_state_dict(slots)
    with pytest.raises(RuntimeError, match="also restored the rows"):
        optimizer.step()


def test_a_run_returns_to_its_export(cluster, name):
    torch.manual_seed(0)
    local = lambda parameters: torch.optim.Adagrad(parameters, lr=0.1, initial_accumulator_value=0.1)  # noqa: E731
    with est.Run(cluster, name, Exported(), ADAGRAD, local=local, convert={"max_pull_bytes": 0}) as run:
        saved = []
        run.after_step(lambda: saved.append(run.model.save_pretrained()))
        for step in run.batches(range(3)):
            train(run.model, run.optimizer, [step])
        run.model.load_state_dict(saved[1])
    assert_same(est.load(cluster, name, Net()), undisturbed(2))


@pytest.mark.parametrize("plain_files", [None, False, True])
def test_only_plain_files_lack_the_records(cluster, name, plain_files):
    with est.Run(cluster, name, Exported(), ADAGRAD, local=torch.optim.Adagrad, plain_files=plain_files) as run:
        for step in run.batches(range(2)):
            train(run.model, run.optimizer, [step])
        saved = run.model.save_pretrained()
    records = set() if plain_files is not False else {f"{table}._extra_state" for table in ("user", "item", "history")}
    assert saved.keys() - Net().state_dict().keys() == records


@pytest.mark.parametrize("has_checkpoints", [False, True])
@pytest.mark.parametrize("kind", ["meta", "admission"])
def test_an_export_without_rows_says_so(cluster, name, tmp_path, kind, has_checkpoints):
    options = {"max_pull_bytes": 0} if kind == "meta" else {"admission": es.Admission(filter_freq=2)}
    model = est.convert(Exported("meta"), cluster, ADAGRAD, name=name, **options).to_empty(device="cpu")
    if has_checkpoints:
        est.include_tables(model, tmp_path)
    warns = pytest.warns(es.StateWarning, match="names a checkpoint")
    with warns if has_checkpoints else pytest.raises(es.TooLarge, match="include_tables"):
        assert "user.weight" not in model.save_pretrained()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_made_up_rows_load_the_checkpoint_of_their_file(cluster, name, tmp_path, dtype):
    model, optimizer = start(cluster, name, tmp_path)
    train(model, optimizer, range(2))
    loaded = from_pretrained(copy.deepcopy(model.state_dict()))
    train(model, optimizer, [9])
    model.load_state_dict({key: one.to(dtype).clone() for key, one in loaded.state_dict().items()})
    assert_same(model.user, undisturbed(2).user)


def test_made_up_rows_reach_no_trained_table(cluster, name):
    model, optimizer = start(cluster, name)
    train(model, optimizer, range(2))
    loaded = from_pretrained(without_rows(model))
    with pytest.raises(RuntimeError, match="has not changed table"):
        model.load_state_dict(loaded.state_dict())
    assert "user.weight" in model.load_state_dict(loaded.state_dict(), strict=False).missing_keys
    model.user.weight_handle.max_bytes = 1 << 20
    with pytest.raises(ValueError, match="not loaded from their file"):
        model.user.weight.data.copy_(loaded.user.weight)
    with pytest.raises(ValueError, match="would start from random rows"):
        est.convert(loaded, cluster, ADAGRAD, name=name, if_exists="replace")
    with pytest.raises(ValueError, match="start_from= has a random"):
        est.Run(cluster, name, Net(), ADAGRAD, local=torch.optim.Adagrad, fresh=True, start_from=loaded.state_dict())
    assert_same(est.convert(copy.deepcopy(loaded), cluster, ADAGRAD, name=name, if_exists="resume"), undisturbed(2))
    with pytest.raises(ValueError, match="would start from random rows"):
        est.convert(copy.deepcopy(loaded), cluster, ADAGRAD, name=f"{name}-other")
    # Rows that the script has put in their place do load.
    loaded.load_state_dict(undisturbed(1).state_dict())
    model.load_state_dict(loaded.state_dict())
    assert_same(model, undisturbed(1))


def test_rows_that_a_partial_load_has_left_are_reported(cluster, name):
    model, optimizer = start(cluster, name)
    train(model, optimizer, range(2))
    plain = Net()
    plain.load_state_dict(without_rows(model), strict=False)
    with pytest.raises(RuntimeError, match="would overwrite a table"):
        model.load_state_dict(plain.state_dict())
    assert_same(model.user, undisturbed(2).user)
    model.load_state_dict(copy.deepcopy(plain.state_dict()))
    assert_same(model, plain)


def test_a_new_model_with_the_seed_of_a_partially_loaded_one_is_not_reported(cluster, name):
    model, optimizer = start(cluster, name)
    train(model, optimizer, range(2))
    torch.manual_seed(1)
    Net().load_state_dict(without_rows(model), strict=False)
    torch.manual_seed(1)
    new = Net()
    model.load_state_dict(new.state_dict())
    assert_same(model, new)
