"""count.py NAME ROWS: synchronous steps that each add 1 to ROWS rows of 1 KiB, until the file /shared/NAME.stop exists.

It fails if a row is ever wrong. It needs no PyTorch.
"""

import os
import pathlib
import sys
import time

import numpy as np

import evershard as es

name = sys.argv[1]
ids = np.arange(int(sys.argv[2]))
gradients = np.full((len(ids), 256), -1, np.float32)

with es.connect(os.environ["EVERSHARD_ENDPOINTS"], timeout=180) as cluster:
    table = cluster.create_table(name, dim=256, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())
    with cluster.job(name, workers=1, on_dead_worker="wait").worker(0) as worker:
        steps = worker.clock
        while not pathlib.Path(f"/shared/{name}.stop").exists():
            worker.push(table, ids, gradients)
            worker.tick()
            steps += 1
            assert (worker.pull(table, ids[:: len(ids) // 100]) == steps).all()
            print("step", steps, flush=True)
            time.sleep(0.2)
    assert (table.pull(ids) == steps).all()
