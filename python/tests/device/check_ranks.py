"""Two DDP ranks whose process group takes only the device's tensors, as NCCL does. The test runs this file."""

import contextlib
import time
from unittest import mock

import torch
import torch.distributed as dist
from check_steps import Clicks, assert_equal, batches, train, weights_of
from device_ranks import as_rank, run_ranks
from on_device import traffic
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from torch_models import ADAGRAD

import evershard as es
import evershard.torch as est

#: The most waits for the device in a step.
WAITS = {"pipeline": 5, "sharded pipeline job clip scaler resume": 10}


def test_ranks_have_the_cpus_result_and_few_waits(small, name, tmp_path):
    run_ranks(__file__, 2, small, name, tmp_path)


def train_run(cluster, name, directory, device, stop=None, **options):
    model, loader = Clicks(2), DataLoader(batches(2, dist.get_rank()), None, pin_memory=True)
    model.head = torch.nn.Sequential(torch.nn.Dropout(), model.head)
    options.update(local=torch.optim.Adam, device=device, directory=directory)
    with contextlib.suppress(InterruptedError):
        with est.Run(cluster, name, model, ADAGRAD, **options) as run:
            for ids in run.batches(loader):
                if run.step == stop:
                    raise InterruptedError
                run.model(ids).backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
        return weights_of(model)


def check_run(cluster, name, directory, device):
    """A restart with overlap and shares, or on resident rows, ends as a plain run does."""
    options = {"overlap": True, "distributed": "sharded"}
    expected = train_run(cluster, f"{name}-whole", directory, device, resident=False)
    train_run(cluster, name, directory, device, 2, **options)
    assert_equal(train_run(cluster, name, directory, device, **options), expected)
    # The ranks compare their layers on the host after 2 steps. After 3, the copy is still on the device.
    for stop in (2, 3):
        train_run(cluster, f"{name}-{stop}", directory, device, stop, resident=True)
        assert_equal(train_run(cluster, f"{name}-{stop}", directory, device, resident=True), expected)


def check_slow_start(cluster, name, directory, device):
    """Writing the rows of ``start_from=`` may take longer than a collective can wait."""
    from simulated import is_awaited

    def slow(table, ids, rows, assign=es.Table.assign, **options):
        if not awaited and (torch.as_tensor(rows) == 7).all():
            time.sleep(0.5)
            awaited.append(is_awaited())
        return assign(table, ids, rows, **options)

    model, awaited = Clicks(1), []
    state = {key: torch.full_like(value, 7) for key, value in model.state_dict().items()}
    options = {"local": torch.optim.Adam, "device": device, "directory": directory, "start_from": state}
    with mock.patch.object(es.Table, "assign", slow), est.Run(cluster, name, model, ADAGRAD, **options):
        assert awaited == [False] * (dist.get_rank() == 0)


def main(cluster, name, directory, device):
    on_cpu = dist.new_group(backend="gloo")
    for number, (options, waits) in enumerate(WAITS.items()):

        def run(title, device, group, options=options):
            def wrap(model):
                return DistributedDataParallel(model, process_group=group)

            return train(cluster, title, device, 12, options, directory, wrap, dist.get_rank(), 2)

        weights, step = run(f"{name}-{number}", device, None)
        assert_equal(weights, run(f"{name}-{number}-cpu", "cpu", on_cpu)[0])
        assert not step or step["waits"] <= waits, step
    check_run(cluster, f"{name}-run", directory, device)
    if traffic is not None:
        check_slow_start(cluster, f"{name}-slow", directory, device)


if __name__ == "__main__":
    as_rank(main)
