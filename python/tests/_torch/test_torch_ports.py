"""Complete ports: third-party models through a server kill, TorchRec's collections and the example."""

import pathlib
import re

import numpy as np
import pytest
import torch
from torch import nn
from torch_models import ADAGRAD, DIM, ROWS, batch, pair, torchrun, train

import evershard as es
import evershard.torch as est
from evershard.local import _has_exited

ROOT = pathlib.Path(__file__).resolve().parents[3]
FEATURES = [f"c{number}" for number in range(26)]


@pytest.fixture
def doomed(binary):
    with es.local(3, 2) as cluster:
        yield cluster


def train_through_a_kill(cluster, ours, plain, loss_of):
    def loss_then_kill(model, step):
        torch.manual_seed(step)
        loss = loss_of(model)
        if model is ours and step == 50:
            cluster.kill_node(cluster.routing()["shards"][0]["leader"])
        return loss

    train(ours, plain, loss_then_kill, 100)


def jagged(torchrec, keys):
    lengths = torch.randint(3, (32 * len(keys),))
    values = torch.randint(ROWS, (int(lengths.sum()),))
    return torchrec.KeyedJaggedTensor(keys, values, torch.rand(len(values)), lengths)


def test_a_converted_model_survives_a_server_kill(doomed):
    train_through_a_kill(doomed, *pair(doomed, "net"), lambda model: model(batch(torch.initial_seed())))


def test_deepfm_of_torch_rechub(request, calls):
    ranking = pytest.importorskip("torch_rechub.models.ranking")
    kinds = pytest.importorskip("torch_rechub.basic.features")
    cluster, features = (
        request.getfixturevalue("doomed"),
        [kinds.SparseFeature(f, ROWS, DIM) for f in FEATURES],
    )

    def make():
        model = ranking.DeepFM(features, features, {"dims": [16], "activation": "sigmoid"})
        for feature in features:
            nn.init.normal_(feature.embed.weight, std=0.1)
        return model

    def loss_of(model):
        ids = {feature: torch.randint(ROWS, (32,)) for feature in FEATURES}
        return nn.functional.binary_cross_entropy(model(ids), ids["c0"] % 2.0)

    train_through_a_kill(cluster, *pair(cluster, "deepfm", make), loss_of)
    assert calls.count("pull_many") == len(FEATURES) + 99


def test_dlrm_of_torchrec(request, calls):
    torchrec, dlrm = pytest.importorskip("torchrec"), pytest.importorskip("torchrec.models.dlrm")
    cluster = request.getfixturevalue("doomed")
    tables = [torchrec.EmbeddingBagConfig(ROWS, DIM, feature) for feature in FEATURES]
    torch.manual_seed(0)
    ours = dlrm.DLRM(est.EmbeddingBagCollection(tables, cluster=cluster, optimizer=ADAGRAD), 3, [DIM], [8, 1])
    plain = dlrm.DLRM(torchrec.EmbeddingBagCollection(tables), 3, [DIM], [8, 1])
    plain.load_state_dict(est.materialize(ours).state_dict())
    assert 0.8 < np.abs(cluster.table("c0").pull(np.arange(ROWS))).max() * ROWS**0.5 <= 1

    def loss_of(model):
        numbers = torch.rand(32, 3)
        logits = model(numbers, jagged(torchrec, FEATURES))
        return nn.functional.binary_cross_entropy_with_logits(logits, numbers[:, :1].round())

    train_through_a_kill(cluster, ours, plain, loss_of)
    assert calls == ["pull_many", "push_many"] * 100


@pytest.mark.parametrize("kind", ["Embedding", "EmbeddingBag"])
def test_collections_with_shared_features(small, name, calls, kind):
    torchrec = pytest.importorskip("torchrec")
    config, options = getattr(torchrec, f"{kind}Config"), {"is_weighted": True} if "Bag" in kind else {}
    tables = [config(ROWS, DIM, "a", feature_names=["x", "y"]), config(ROWS, DIM, "y", init_fn=nn.init.ones_)]
    ours = getattr(est, f"{kind}Collection")(tables, cluster=small, optimizer=ADAGRAD, name=name, **options)
    plain = est.materialize(ours)
    assert (
        type(plain) is getattr(torchrec, f"{kind}Collection")
        and (small.table(f"{name}.y").pull([0]) == 1).all()
    )

    def loss_of(model, step):
        torch.manual_seed(step)
        output = model(jagged(torchrec, ["y", "x"]))
        return sum(part.values().sin().mean() for part in ([output] if options else output.values()))

    train(ours, plain, loss_of)
    assert calls == ["pull_many", "push_many"] * 3


def test_bag_collections_take_deduplicated_batches(small, name, calls):
    torchrec = pytest.importorskip("torchrec")
    tables = [torchrec.EmbeddingBagConfig(ROWS, DIM, key, pooling=torchrec.PoolingType.MEAN) for key in "xy"]
    converted, plain = pair(small, name, lambda: torchrec.EmbeddingBagCollection(tables))
    built = est.EmbeddingBagCollection(tables, cluster=small, name=f"{name}.embedding_bags")
    features = torchrec.KeyedJaggedTensor(
        ["y", "x"],
        torch.arange(6),
        lengths=torch.tensor([2, 1, 3]),
        stride_per_key_per_rank=[[1], [2]],
        inverse_indices=(["y", "x"], torch.tensor([[0, 0, 0], [1, 0, 1]])),
    )
    for ours in (converted, built):
        torch.testing.assert_close(ours(features).to_dict(), plain(features).to_dict())
    assert calls == ["pull_many"] * 2


def test_the_torchrun_example_survives_the_death_of_a_rank_and_a_server(doomed, tmp_path):
    leader = doomed.pid(doomed.routing()["shards"][0]["leader"])
    arguments = ["--endpoints", ",".join(doomed.endpoints), "--steps", 30, "--kill-at", 12]
    arguments += ["--kill-server-at", 18, "--server-pid", leader]
    output = torchrun(tmp_path, 1, ROOT / "examples" / "torchrun_job.py", *arguments)
    assert "rank 0 starts at step 12" in output and "rank 1 starts at step 12" in output
    assert "killed a server after step 18" in output and _has_exited(leader)
    assert float(re.search(r"difference from plain PyTorch: (\S+)", output)[1]) < 1e-5
