"""A training program for `evershard-chaos run --train`: exact sums on a table many times the memory budget.

    evershard-chaos run --minutes 15 --train 'python tools/chaos/large_table.py' -- --memory-budget 16MiB
"""

import os
import time

import numpy as np

import evershard as es

ROWS, DIM, BATCH, SECONDS = 500_000, 64, 2048, 120


def main() -> None:
    random, pushes, steps = np.random.default_rng(), np.zeros(ROWS, np.float32), 0
    gradients = np.full((BATCH, DIM), -1, np.float32)
    with es.connect(os.environ["EVERSHARD_ENDPOINTS"], timeout=600) as cluster:
        table = cluster.create_table("large", DIM, es.SGD(lr=1), initializer=es.Zeros())

        def check(ids: np.ndarray) -> None:
            if wrong := ids[np.not_equal(table.pull(ids), pushes[ids, None]).any(axis=1)].tolist():
                raise SystemExit(f"{len(wrong)} rows are wrong after {steps} steps, the first is {wrong[0]}")

        def push(ids: np.ndarray) -> None:
            table.push(ids, gradients[: len(ids)])
            pushes[ids] += 1

        batches = np.array_split(np.arange(ROWS), ROWS // BATCH + 1)
        for ids in batches:
            push(ids)
        end = time.monotonic() + SECONDS
        while time.monotonic() < end:
            # Other ids than the push's, so that both pulls and apply meet cold rows.
            check(random.integers(0, ROWS, BATCH))
            push(np.unique(random.integers(0, ROWS, BATCH)))
            steps += 1
        for ids in batches:
            check(ids)
        cluster.drop_table("large")
    print(f"{ROWS} rows are exact after {steps} steps")


if __name__ == "__main__":
    main()
