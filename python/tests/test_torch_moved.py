"""The former module names ``evershard.torch_*`` still import and unpickle."""

import importlib
import pickle

import pytest
import torch
from torch_models import ADAGRAD, batch, pair

import evershard.torch as est
from evershard._moved import MOVED


@pytest.mark.parametrize("old", MOVED)
def test_an_old_name_is_the_same_module(old):
    if old.endswith("collections"):
        pytest.importorskip("torchrec")
    assert importlib.import_module(old) is importlib.import_module(MOVED[old])


@pytest.mark.filterwarnings("ignore:a copied or pickled model")
def test_a_pickle_with_the_old_names_loads(small, name):
    ours, plain = pair(small, name)
    est.DenseParameters(ours, small, name, optimizer=ADAGRAD).initialize()
    old = pickle.dumps(ours, protocol=2)
    for former, module in MOVED.items():
        if former.startswith("evershard.torch_"):
            old = old.replace(f"{module}\n".encode(), f"{former}\n".encode())
    assert old.count(b"evershard.torch_") > 4
    torch.testing.assert_close(pickle.loads(old)(batch(0)), plain(batch(0)))


@pytest.mark.filterwarnings("ignore:a copied or pickled model")
def test_a_state_with_the_old_attributes_loads(small, name):
    ours, _ = pair(small, name)
    dense = est.DenseParameters(ours, small, name, optimizer=ADAGRAD)
    former = {"table_optimizer": "_optimizer", "weight_handle": "_handle", "shared_buffers": "_buffers"}
    former.update(saves_rows="_saves_rows", dynamic_rows="_dynamic", is_table_reader="_is_reader")
    for member in (ours.user, dense):
        state, old, new = member.__getstate__(), object.__new__(type(member)), object.__new__(type(member))
        old.__setstate__({former.get(key, key): value for key, value in state.items()})
        new.__setstate__(state)
        assert vars(old).keys() == vars(new).keys()
        assert all(vars(old)[key] is state[key] for key in former.keys() & state.keys())
