"""A small Lightning module whose second epoch is its best, and a trainer for it."""

import pytorch_lightning as pl
import torch
from torch import nn
from torch.utils.data import DataLoader

import evershard as es
import evershard.torch as est

IDS, RULE = torch.arange(40), es.Adagrad(lr=0.1)
LOADER = DataLoader(range(16), 4)
QUIET = {"accelerator": "cpu", "enable_progress_bar": False, "enable_model_summary": False, "logger": False}


class Crash(Exception):
    pass


class Ranker(pl.LightningModule):
    def __init__(self, crash_at=None, device="cpu"):
        super().__init__()
        torch.manual_seed(0)
        self.head, self.items = nn.Linear(4, 1), nn.Embedding(len(IDS), 4, device=device)
        self.crash_at, self.by_step = crash_at, {}

    def forward(self, ids):
        return self.head(self.items(ids))

    def training_step(self, ids):
        if self.global_step == self.crash_at:
            raise Crash
        # Each epoch trains new rows.
        return self(ids + 4 * self.current_epoch).square().mean()

    def validation_step(self, ids):
        self.by_step.setdefault(self.global_step, outputs(self))
        self.log("val", abs(self.current_epoch - 1.0), sync_dist=True)

    def make_local(self):
        return torch.optim.Adagrad([one for one in self.parameters() if one.requires_grad], lr=0.1)

    def configure_optimizers(self):
        has_tables = any(hasattr(one, "table") for one in self.children())
        return est.Optimizer(self, local=self.make_local()) if has_tables else self.make_local()


@torch.no_grad()
def outputs(module):
    """In eval mode, in which an unbounded table reads an id without a row as its copies do."""
    was_training = module.training
    try:
        return module.eval()(IDS).flatten().tolist()
    finally:
        module.train(was_training)


def trainer_in(directory, *callbacks, **options):
    return pl.Trainer(callbacks=list(callbacks), default_root_dir=directory, **{"max_epochs": 4, **QUIET, **options})
