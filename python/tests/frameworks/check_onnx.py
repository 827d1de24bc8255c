"""A materialized model with unbounded ids gives the same rows in ONNX Runtime."""

import numpy as np
import onnx
import onnxruntime
import pytest
import torch
from torch import nn

import evershard as es
import evershard.torch as est

PADDING = 7
#: The neighbours of a large id are equal to it as floats.
EXTREMES = [-(2**63), 2**63 - 1, 2**62 + 1]


class Model(nn.Module):
    def __init__(self, table, mode):
        super().__init__()
        self.user = est.Embedding(table=table, padding_idx=PADDING)
        self.history = est.EmbeddingBag(table=table, mode=mode, padding_idx=PADDING)

    def forward(self, ids):
        return self.user(ids), self.history(ids)


@pytest.mark.parametrize("count, mode", [(0, "sum"), (1, "sum"), (64, "mean"), (1001, "sum")])
def test_known_unknown_and_padding_ids_at_any_batch_size(small, name, tmp_path, count, mode):
    known = np.concatenate([EXTREMES, es.hash_ids([f"user:{number}" for number in range(count)])])[:count]
    table = small.create_table(name, 3, es.SGD(lr=0.1))
    table.assign(known, np.random.default_rng(0).normal(size=(count, 3)))
    plain = est.materialize(Model(table, mode)).eval()
    path = tmp_path / "model.onnx"
    example = torch.arange(8).view(2, 4)
    torch.onnx.export(plain, (example,), path, dynamic_shapes=({0: "batch"},))
    onnx.checker.check_model(path)
    session = onnxruntime.InferenceSession(path, providers=["CPUExecutionProvider"])

    asked = np.concatenate([EXTREMES, known])
    ids = np.stack([asked, asked - 1, asked + 1, np.full_like(asked, PADDING)], 1)
    rows, bags = session.run(None, {"ids": ids})
    with torch.no_grad():
        expected_rows, expected_bags = plain(torch.from_numpy(ids))
    np.testing.assert_array_equal(rows[len(EXTREMES) :, 0], table.pull(known))
    np.testing.assert_array_equal(rows, expected_rows)
    np.testing.assert_allclose(bags, expected_bags, rtol=1e-6)
