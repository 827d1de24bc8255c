"""A converted TorchRec collection looks up its features together, with the bits of TorchRec's own ``forward``.

One test runs this file, because a simulated device needs a process of its own.
"""

import copy
import io
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

import evershard as es
import evershard.torch as est
from evershard._torch.layers import jagged

torchrec = pytest.importorskip("torchrec")
ROWS, DIM, SAMPLES = 12, 4, 6
NAMES = [f"f{at}" for at in range(12)]
KINDS = ["bags", "weighted", "sequences"]


def collection(cluster, name, kind, **options):
    """Several features share a table, and several tables a feature."""
    torch.manual_seed(0)
    config = torchrec.EmbeddingConfig if kind == "sequences" else torchrec.EmbeddingBagConfig
    tables = [config(ROWS, DIM, f"t{at}", feature_names=[NAMES[0], *NAMES[1 + at : -1 : 3]]) for at in range(3)]
    if kind == "sequences":
        model = torchrec.EmbeddingCollection(tables, need_indices=True)
    else:
        model = torchrec.EmbeddingBagCollection(tables, is_weighted=kind == "weighted")
    return est.convert(model, cluster, es.Adagrad(lr=0.1), name=name, **options)


def new_batch(seed, change=""):
    torch.manual_seed(seed)
    lengths = torch.randint(4, (len(NAMES), SAMPLES))
    lengths[seed] = 0
    ids, options = torch.randint(ROWS, (int(lengths.sum()),), dtype=torch.int32), {}
    if change == "deduplicated":
        options["stride_per_key_per_rank"] = [[SAMPLES - 1], [SAMPLES + 1]] * (len(NAMES) // 2)
        options["inverse_indices"] = (NAMES, torch.randint(SAMPLES - 1, (len(NAMES), 9)))
    weights = torch.rand(len(ids), requires_grad=change == "learned")
    batch = torchrec.KeyedJaggedTensor(NAMES[::-1], ids, weights, lengths.flatten(), **options)
    if change == "replaced":
        batch.to_dict()["f1"] = batch["f2"]
    return batch


def step(model, optimizer, batch):
    output = model(features=batch)
    if isinstance(output, dict):
        parts = {key: (one.values(), one.lengths(), one.weights()) for key, one in output.items()}
    else:
        parts = {key: (one,) for key, one in output.to_dict().items()}
    sum(one[0].sin().sum() for one in parts.values()).backward()
    optimizer.step()
    optimizer.zero_grad()
    return parts, batch.weights().grad


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("change", ["", "learned", "deduplicated", "replaced", "stale"])
def test_the_bits_are_those_of_a_call_for_each_feature(small, name, monkeypatch, kind, change):
    def train(label):
        model, seen = collection(small, label, kind), []
        with small.job(label, 1).worker(0) as worker:
            optimizer, batches = est.Optimizer(model, worker), [new_batch(seed, change) for seed in range(5)]
            for batch in est.pipeline(model, batches, staleness=int(change == "stale")):
                seen.append(step(model, optimizer, batch))
                worker.tick()
        return seen, est.materialize(model).state_dict()

    with monkeypatch.context() as patch:
        patch.setattr(jagged, "_forward", lambda *_: None)
        expected = train(f"{name}-apart")
    monkeypatch.setattr(jagged.Lookahead, "__call__", lambda *_, **__: pytest.fail("TorchRec's forward ran"))
    torch.testing.assert_close(train(name), expected, rtol=0, atol=0)


class Doubled(torchrec.EmbeddingBagCollection):
    def forward(self, features):
        output = super().forward(features)
        output.values().mul_(2)
        return output


@pytest.mark.parametrize("change", ["hook", "global hook", "subclass", "local table", "copy"])
def test_a_programs_changes_to_a_collection_still_apply(small, name, request, change):
    def double(module, _, output):
        return 2 * output if isinstance(module, nn.EmbeddingBag) else None

    ours = collection(small, name, "bags", exclude=["embedding_bags.t1"] * (change == "local table"))
    plain = est.materialize(ours)
    for model in (ours, plain):
        if change == "hook":
            model.embedding_bags["t1"].register_forward_hook(double)
        elif change == "subclass":
            model.__class__ = Doubled
    if change == "global hook":
        request.addfinalizer(nn.modules.module.register_module_forward_hook(double).remove)
    ours = copy.deepcopy(ours) if change == "copy" else ours
    torch.testing.assert_close(ours(new_batch(0)).values(), plain(new_batch(0)).values())


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("extra", [-1, 1])
def test_lengths_that_do_not_fit_the_ids_raise(small, name, kind, extra):
    ids, lengths = (torch.ones(len(NAMES) + more, dtype=torch.long) for more in (extra, 0))
    with pytest.raises(RuntimeError, match="split_sizes"):
        collection(small, name, kind)(torchrec.KeyedJaggedTensor(NAMES, ids, ids.float(), lengths))


@pytest.mark.parametrize("kind", ["Embedding", "EmbeddingBag"])
def test_a_saved_collection_names_only_what_torchrecs_own_does(small, name, kind):
    def names_in(model):
        file = io.BytesIO()
        torch.save(model, file)
        return set(torch.serialization.get_unsafe_globals_in_checkpoint(io.BytesIO(file.getvalue())))

    tables = [getattr(torchrec, f"{kind}Config")(ROWS, DIM, "t", feature_names=["f"])]
    ours = getattr(est, f"{kind}Collection")(tables, cluster=small, optimizer=es.Adagrad(lr=0.1), name=name)
    assert names_in(ours) == names_in(getattr(torchrec, f"{kind}Collection")(tables))
    assert ours.__class__ is type(ours)


def test_copies_and_waits_do_not_grow_with_the_features(small, name):
    path = os.pathsep.join([*sys.path, str(Path(__file__).parents[1] / "device")])
    command = [sys.executable, __file__, small.endpoints[0], name]
    subprocess.run(command, env={**os.environ, "PYTHONPATH": path}, check=True, timeout=600)


def count_traffic(cluster, name):
    from simulated import DEVICE, traffic

    for kind in KINDS:
        # Splitting the lengths of sequences costs TorchRec a copy and a wait.
        for seed, (place, counts) in enumerate([("cpu", (1, 1)), (DEVICE, (2, 3) if kind == "sequences" else (1, 2))]):
            model = collection(cluster, f"{name}-{kind}-{seed}", kind)
            plain = est.materialize(model)
            expected = step(plain, torch.optim.SGD(plain.parameters()), new_batch(seed))
            optimizer, batch = est.Optimizer(model.to(DEVICE)), new_batch(seed).to(place)
            traffic.clear()
            found = step(model, optimizer, batch)
            assert (traffic["up"], traffic["waits"]) == counts, (kind, place, traffic)
            torch.testing.assert_close(found, expected, check_device=False)


if __name__ == "__main__":
    with es.connect(sys.argv[1]) as connection:
        count_traffic(connection, sys.argv[2])
