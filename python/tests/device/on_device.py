"""A pytest plugin that makes an accelerator PyTorch's default device: ``-p on_device``.

EVERSHARD_TEST_DEVICE names a real one, such as ``cuda``. Without it, the tests run on simulated.py.
"""

import os

import pytest
import torch

if "EVERSHARD_TEST_DEVICE" in os.environ:
    DEVICE = torch.empty(0, device=os.environ["EVERSHARD_TEST_DEVICE"]).device
    BACKEND, traffic = torch.distributed.Backend.default_device_backend_map[DEVICE.type], None
else:
    from simulated import BACKEND, CARELESS_VARIABLE, DEVICE, traffic

__all__ = ["BACKEND", "DEVICE", "traffic"]


def _default_for(node):
    """The checks of this directory name their devices. Other tests know of none, and get this one."""
    return torch.device("cpu" if node.path.parent.name == "device" else DEVICE)


@pytest.hookimpl(hookwrapper=True)
def pytest_make_collect_report(collector):
    with _default_for(collector):
        yield


@pytest.fixture(autouse=True)
def default_device(request):
    with _default_for(request.node):
        yield


@pytest.fixture(autouse=True)
def careless_threads(tmp_path_factory, monkeypatch):
    """Fails a test in which a thread of any process uses the simulated device without selecting it."""
    path = tmp_path_factory.mktemp("careless") / "threads"
    path.touch()
    if traffic is not None:
        monkeypatch.setenv(CARELESS_VARIABLE, str(path))
    yield path
    assert not path.read_text(), path.read_text()[:4000]
