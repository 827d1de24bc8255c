"""``step_timeout`` does not count a slow server-side checkpoint, on the rank that makes it or on one that waits."""

import os
import sys
import time

import forks
import torch
import torch.distributed as dist
from conftest import CALM
from torch import nn

import evershard as es
import evershard.torch as est

STEP_TIMEOUT = 5
#: At the servers' limit, a checkpoint of this many MiB takes well over the timeout.
TABLE_MIB = 12


def main(endpoints, home):
    dist.init_process_group("gloo", f"file://{home}/store", rank=int(os.environ["RANK"]), world_size=2)
    cluster = es.connect(endpoints)
    model = nn.Sequential(nn.Embedding(TABLE_MIB << 10, 256), nn.Linear(256, 1))
    with est.Run(cluster, "run", model, es.SGD(lr=0.1), local=torch.optim.Adam, step_timeout=STEP_TIMEOUT) as run:
        for ids in run.batches(torch.arange(6).split(2)):
            if run.batch == 1 and not run.rank:
                began = time.monotonic()
                cluster.checkpoint(f"file://{home}/saved", "slow")
                print(time.monotonic() - began, flush=True)
            if run.batch == 2:
                print("hangs", flush=True)
                time.sleep(120)
            run.model(ids).mean().backward(), run.optimizer.step(), run.optimizer.zero_grad()


def test_a_slow_checkpoint_is_no_hang_and_a_later_hang_is_noticed(binary, tmp_path):
    with es.local(1, 1, server_args=[*CALM, "--checkpoint-bytes-per-second=1MiB"]) as cluster:
        ranks = [{"RANK": str(rank), "GLOO_SOCKET_IFNAME": "lo"} for rank in range(2)]
        done = forks.run_together([__file__, ",".join(cluster.endpoints), tmp_path], ranks)
    assert all("hangs" in one.stdout for one in done), done
    assert float(done[0].stdout.split()[0]) > 1.5 * STEP_TIMEOUT
    assert [one.returncode for one in done] == [1, 1]
    assert any("no batch within step_timeout" in one.stderr for one in done)


if __name__ == "__main__":
    main(*sys.argv[1:])
