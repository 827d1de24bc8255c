"""A Lightning script that continues exactly after a restart. It needs ``pip install pytorch-lightning``.

    evershard dev --dir data &
    python examples/lightning_job.py --endpoints "$(cat data/endpoints)" --devices 2

Kill it at any point, and start it again. At the end it prints a digest of all weights, which is the same either way.
The lines that differ from plain Lightning are marked.
"""

from __future__ import annotations

import argparse
import hashlib
from typing import Any

import pytorch_lightning as pl
import torch
from pytorch_lightning.callbacks import EarlyStopping, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import evershard as es  # 1
import evershard.torch as est  # 2

IDS, DIM, SAMPLES, HELD_OUT, BATCH = 200, 16, 4608, 512, 64


class Model(pl.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.user = nn.Embedding(IDS, DIM)
        self.item = nn.Embedding(IDS, DIM)
        self.head = nn.Sequential(nn.Linear(2 * DIM, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 1))

    def forward(self, user: torch.Tensor, item: torch.Tensor) -> torch.Tensor:
        return self.head(torch.cat([self.user(user), self.item(item)], 1)).squeeze(1)

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        user, item, label = batch
        return nn.functional.binary_cross_entropy_with_logits(self(user, item), label)

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        self.log("val_loss", self.training_step(batch), sync_dist=True, prog_bar=True)

    def configure_optimizers(self) -> Any:
        optimizer = est.Optimizer(self, local=torch.optim.Adam(self.parameters(), lr=0.01))  # 3
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--endpoints", required=True, help="comma-separated server addresses")
    parser.add_argument("--name", default="lightning-example", help="name of the run")
    parser.add_argument("--devices", type=int, default=1, help="number of DDP ranks")
    parser.add_argument("--steps", type=int, default=300, help="the most optimizer steps")
    options = parser.parse_args()

    pl.seed_everything(0)
    users, items = torch.randint(IDS, (2, SAMPLES))
    data = TensorDataset(users, items, (users > items).float())
    train, held_out = torch.utils.data.random_split(data, [SAMPLES - HELD_OUT, HELD_OUT])
    model, best = Model(), ModelCheckpoint(monitor="val_loss")
    trainer = pl.Trainer(
        devices=options.devices,
        max_steps=options.steps,
        accumulate_grad_batches=2,
        callbacks=[EarlyStopping("val_loss"), best],
    )
    est.run_trainer(es.connect(options.endpoints), options.name, trainer, es.Adagrad(lr=0.1))  # 4
    trainer.fit(model, DataLoader(train, BATCH, shuffle=True), DataLoader(held_out, BATCH))
    if trainer.is_global_zero:
        weights = b"".join(one.detach().cpu().numpy().tobytes() for one in model.parameters())
        print(f"done after {trainer.global_step} steps, with the weights {hashlib.sha256(weights).hexdigest()[:16]}")
        print(f"the best validation loss, {best.best_model_score:.4f}, is that of {best.best_model_path}")


if __name__ == "__main__":
    main()
