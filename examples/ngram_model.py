"""A small language model over bytes, with a hashed n-gram table of a billion rows on Evershard.

    python examples/ngram_model.py
    python -m evershard.check_resume --kill-servers -- python examples/ngram_model.py

Only rows that have been trained take space. The dataset computes the hashes, not forward(), so the run finds the ids
in the next batch and pulls their rows ahead. The default text is this project's manual.
"""

from __future__ import annotations

import argparse
import functools
import math
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import evershard as es
import evershard.torch as est

ROWS, DIM, LONGEST_GRAM, LENGTH, BATCH = 1_000_000_007, 32, 4, 64, 32


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        # On the meta device, the table takes no memory here. The servers generate its initial rows.
        self.grams = nn.Embedding(ROWS, DIM, device="meta")
        self.context = nn.GRU(LONGEST_GRAM * DIM, 64, batch_first=True)
        self.head = nn.Linear(64, 256)

    def forward(self, grams: torch.Tensor) -> torch.Tensor:
        return self.head(self.context(self.grams(grams).flatten(2))[0])


def sequences(text: bytes) -> TensorDataset:
    """For each position, the hashes of the n-grams that end there, and the next byte."""
    windows = torch.tensor(list(text)).unfold(0, LONGEST_GRAM + 1, 1)
    windows = windows[: len(windows) // LENGTH * LENGTH].reshape(-1, LENGTH, LONGEST_GRAM + 1)
    hashes = [windows[..., -2] + 1]
    for back in range(3, LONGEST_GRAM + 2):
        hashes.append((hashes[-1] * 1_000_003 + windows[..., -back]) % ROWS)
    return TensorDataset(torch.stack(hashes, 2), windows[..., -1])


def main() -> None:
    manual = sorted((Path(__file__).resolve().parents[1] / "docs").rglob("*.md"))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--endpoints", help="comma-separated server addresses (default: a temporary cluster)")
    parser.add_argument("--name", default="ngram-example", help="name of the run")
    parser.add_argument("--text", type=Path, nargs="+", default=manual, help="files to train on")
    parser.add_argument("--epochs", type=int, default=2, help="number of passes over the text")
    options = parser.parse_args()
    text = b"".join(path.read_bytes() for path in options.text)
    if len(text) < 2 * BATCH * LENGTH:
        parser.error(f"--text needs at least {2 * BATCH * LENGTH} bytes, not {len(text)}")
    if not options.endpoints and est.from_environment().world_size > 1:
        parser.error("several ranks need the --endpoints of one cluster")

    torch.manual_seed(0)
    (test_grams, test_bytes), data = sequences(text[: BATCH * LENGTH]).tensors, sequences(text[BATCH * LENGTH :])
    rule, adam = es.Adagrad(lr=0.3, rowwise=True), functools.partial(torch.optim.Adam, lr=0.01)
    with (
        es.connect(options.endpoints) if options.endpoints else es.local() as cluster,
        est.Run(cluster, options.name, Model(), rule, local=adam, distributed="sharded") as run,
    ):
        loader = DataLoader(data, BATCH, sampler=DistributedSampler(data, run.world_size, run.rank))
        for epoch in run.epochs(options.epochs, data=loader):
            for grams, following in run.batches(loader):
                nn.functional.cross_entropy(run.model(grams).flatten(0, 1), following.flatten()).backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
            if run.rank == 0:
                with torch.no_grad():
                    loss = nn.functional.cross_entropy(run.module(test_grams).flatten(0, 1), test_bytes.flatten())
                print(f"epoch {epoch}: held-out bits per byte {loss / math.log(2):.3f}", flush=True)


if __name__ == "__main__":
    main()
