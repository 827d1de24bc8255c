"""The frozen 4-bit and 8-bit layers of bitsandbytes and torchao, as under QLoRA."""

import pytest
import torch
from test_frozen import MIB
from test_quantized import WIDTH, check_restarts
from test_run import team  # noqa: F401
from torch import nn

# ruff: noqa: F811

KINDS = ["nf4", "nf4 with plain scales", "int8"]


def bitsandbytes_layer(kind, outputs, device="cpu"):
    layers = pytest.importorskip("bitsandbytes").nn
    if kind == "int8":
        return layers.Linear8bitLt(WIDTH, outputs, bias=False, has_fp16_weights=False).to(device)
    options = {"quant_type": "nf4", "compute_dtype": torch.float32, "compress_statistics": kind == "nf4"}
    return layers.Linear4bit(WIDTH, outputs, bias=False, **options).to(device)


@pytest.mark.parametrize("outputs", [64, 32_768])
@pytest.mark.parametrize("kind", KINDS)
def test_bitsandbytes(team, kind, outputs):
    # The trained layer and its optimizer's state take 3/8 MiB.
    assert check_restarts(team, lambda outputs: bitsandbytes_layer(kind, outputs), outputs) < 0.6 * MIB


def test_torchao(team):
    quantization = pytest.importorskip("torchao.quantization")

    def make_layer(outputs):
        layer = nn.Linear(WIDTH, outputs, bias=False)
        layer.weight = nn.Parameter(quantization.to_nf4(layer.weight.detach()), requires_grad=False)
        return layer

    assert check_restarts(team, make_layer, 32_768) < 0.6 * MIB
