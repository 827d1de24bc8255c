"""Models of RecBole, PyG and DeepCTR-Torch train and evaluate as in plain PyTorch, with their own code."""

import sys
import types
from functools import partial

import numpy as np
import pytest
import torch
from torch_models import ADAGRAD, adagrad, assert_same

import evershard as es
import evershard.torch as est


def converted(model, cluster, name, rule=ADAGRAD, local=adagrad):
    """Converts the model, and returns its optimizer."""
    est.convert(model, cluster, rule, name=name)
    assert not any(type(module) is torch.nn.Embedding for module in model.modules())
    return est.Optimizer(model, local=local(model))


@pytest.mark.parametrize("kind", ["BPR", "SASRec", "NeuMF"])
def test_recbole(small, name, kind, tmp_path, monkeypatch, enter):
    from recbole.config import Config
    from recbole.data import create_dataset, data_preparation
    from recbole.utils import get_model, get_trainer, init_seed

    # Importing RecBole's sequential models turns on anomaly detection, which would fail later tests of overflows.
    enter(torch.autograd.set_detect_anomaly(False))
    # RecBole 1.2.1 predates NumPy 2 and the default of weights_only=True, and reads the command line.
    monkeypatch.setattr(Config, "compatibility_settings", lambda _: None)
    monkeypatch.setattr(np, "float", float, raising=False)
    monkeypatch.setattr(torch, "load", partial(torch.load, weights_only=False))
    monkeypatch.setattr(sys, "argv", sys.argv[:1])
    monkeypatch.chdir(tmp_path)
    random = np.random.default_rng(0)
    lines = [f"u{u}\ti{i}\t{at}\n" for u in range(30) for at, i in enumerate(random.permutation(40)[:12])]
    (tmp_path / "clicks").mkdir()
    (tmp_path / "clicks/clicks.inter").write_text("user_id:token\titem_id:token\ttimestamp:float\n" + "".join(lines))
    settings = {"data_path": str(tmp_path), "use_gpu": False, "epochs": 4, "train_batch_size": 64, "log_wandb": False}
    settings.update(load_col={"inter": ["user_id", "item_id", "timestamp"]}, metric_decimal_place=8)
    if kind == "SASRec":
        settings.update(train_neg_sample_args=None, MAX_ITEM_LIST_LENGTH=8, hidden_size=16, inner_size=16)
    results = []
    for converts in (True, False):
        config = Config(kind, "clicks", config_dict={**settings, "checkpoint_dir": f"saved-{converts}"})
        init_seed(0, True)
        train, valid, test = data_preparation(config, create_dataset(config))
        model = get_model(kind)(config, train.dataset)
        start = [weight.detach().clone() for weight in model.parameters()]
        trainer = get_trainer(config["MODEL_TYPE"], kind)(config, model)
        trainer.optimizer = converted(model, small, name) if converts else adagrad(model)
        trainer.fit(train, valid)
        assert not torch.allclose(next(model.parameters()), start[0], atol=1e-4)
        metrics = trainer.evaluate(test, load_best_model=True)
        results.append((model, {**metrics, **{str(key): loss for key, loss in trainer.train_loss_dict.items()}}))
    assert results[0][1] == pytest.approx(results[1][1], abs=1e-5)
    assert_same(results[0][0], results[1][0])


@pytest.mark.filterwarnings("ignore:.*updates only the rows")
@pytest.mark.parametrize(
    ("rule", "local"),
    [(ADAGRAD, adagrad), (es.Adam(lr=0.01), lambda model: torch.optim.Adam(model.parameters(), 0.01))],
)
def test_lightgcn_of_pyg(small, name, rule, local):
    from torch_geometric.nn import LightGCN

    results = []
    for converts in (True, False):
        torch.manual_seed(0)
        clicks = torch.stack([torch.randint(20, (150,)), torch.randint(20, 50, (150,))])
        edges, model = torch.cat([clicks, clicks.flip(0)], 1), LightGCN(50, 8, num_layers=2)
        optimizer = converted(model, small, name, rule, local) if converts else local(model)
        for _ in range(20):
            pairs = torch.cat([clicks, torch.stack([clicks[0], torch.randint(20, 50, (150,))])], 1)
            optimizer.zero_grad()
            model.recommendation_loss(*model(edges, pairs).chunk(2), node_id=pairs.unique()).backward()
            optimizer.step()
        with torch.no_grad():
            best = model.recommend(edges, None, torch.arange(20), torch.arange(20, 50), k=5)
            results.append((model, [best, model.predict_link(edges, clicks, prob=True)]))
    torch.testing.assert_close(results[0][1], results[1][1], rtol=0, atol=1e-5)
    assert_same(results[0][0], results[1][0])


def test_deepfm_of_deepctr(small, name, monkeypatch):
    # On import, this module would ask a package index for the newest version.
    monkeypatch.setitem(sys.modules, "deepctr_torch.utils", types.SimpleNamespace(check_version=lambda _: None))
    from deepctr_torch.inputs import DenseFeat, SparseFeat, VarLenSparseFeat
    from deepctr_torch.models import DeepFM

    random, results = np.random.default_rng(0), []
    features = {"user": random.integers(50, size=200), "tags": random.integers(9, size=(200, 3))}
    features["price"], labels = random.random(200), random.integers(2, size=200)
    columns = [SparseFeat("user", 60, 4), VarLenSparseFeat(SparseFeat("tags", 9, 4), 3), DenseFeat("price")]
    for converts in (True, False):
        model = DeepFM(columns, columns, dnn_hidden_units=(8,), l2_reg_embedding=0.05, l2_reg_linear=0.05, init_std=0.1)
        model.compile(converted(model, small, name) if converts else adagrad(model), "binary_crossentropy", ["auc"])
        model.fit(features, labels, batch_size=40, epochs=3, verbose=0)
        results.append((model, np.append(model.predict(features), model.evaluate(features, labels)["auc"])))
    np.testing.assert_allclose(results[0][1], results[1][1], rtol=0, atol=1e-5)
    assert_same(results[0][0], results[1][0])
