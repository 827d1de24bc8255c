"""Lightning's scaler is kept as one of the script is. The simulated device cannot run a whole fit."""

import types

import pytest
import torch
from on_device import DEVICE, traffic

pl = pytest.importorskip("pytorch_lightning")


def state_of(scaler):
    from evershard._frameworks.lightning.state import TrainerState

    plugin = pl.plugins.MixedPrecision("16-mixed", DEVICE.type, scaler)
    trainer = pl.Trainer(accelerator="cpu", plugins=[plugin], logger=False, enable_checkpointing=False)
    trainer.strategy.connect(pl.LightningModule())
    return TrainerState(trainer, pl, None, types.SimpleNamespace(trained={}), types.SimpleNamespace(pause=None))


def test_its_state_is_saved_without_a_wait_and_loaded_as_numbers():
    used, new = torch.amp.GradScaler(DEVICE.type, 8.0), torch.amp.GradScaler(DEVICE.type)
    used.scale(torch.ones((), device=DEVICE))
    saving, loading = state_of(used), state_of(new)
    counts = {} if traffic is None else traffic
    counts.clear()
    saved = saving.state_dict()
    assert not counts
    loading.load_state_dict(saved)
    loading.apply()
    assert new.state_dict() == used.state_dict() and type(new.get_scale()) is float
