"""A quantized base on the device. bitsandbytes has kernels only for real ones."""

import pytest
from frameworks.check_quantized_bases import KINDS, bitsandbytes_layer
from on_device import DEVICE, traffic
from test_frozen import MIB
from test_quantized import Bytes, Layer, Scaled, check_restarts
from test_run import team  # noqa: F401

# ruff: noqa: F811


@pytest.mark.parametrize("kind", [Bytes, Scaled])
def test_a_quantized_base_trains_and_restarts(team, kind):
    assert check_restarts(team, lambda outputs: Layer(kind, outputs, DEVICE), 17_000, DEVICE) < MIB // 4


@pytest.mark.skipif(traffic is not None, reason="this needs a real device")
@pytest.mark.parametrize("kind", KINDS)
def test_qlora_trains_and_restarts(team, kind):
    assert check_restarts(team, lambda outputs: bitsandbytes_layer(kind, outputs, DEVICE), 32_768, DEVICE) < 0.6 * MIB
