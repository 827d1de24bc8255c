"""Ranks and hosts are killed, frozen and replaced at each point of a start, with and without `restart_here`.

The job runs under torchrun. It must end with the bits of an undisturbed one, never hang, and leave no process behind.
A fault at a point of a start hits the restart that the previous fault has caused.
"""

import contextlib
import faulthandler
import hashlib
import json
import os
import random
import signal
import sys
import time
from pathlib import Path
from typing import NamedTuple

import hosts
import pytest
import torch
import torch.distributed as dist
from teams import eventually
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import evershard as es
import evershard.torch as est
from evershard._local_state import call
from evershard._run.ranks import meeting
from evershard._run.ranks.roll_call import RollCall
from evershard._run.start import tables

LEASE = 3
#: In their order. Before "arrived", the others cannot tell a frozen rank from one that is still on its way.
POINTS = ["head", "line", "arrived", "met", "converting", "opened", "loading", "step", "end"]
KINDS = ["kill", "raise", "freeze", "replace"]
PATIENT = ["--heartbeat-ms=100", "--election-min-ms=600", "--election-max-ms=1200", "--disk-stall-ms=8000"]


class Fault(NamedTuple):
    kind: str
    point: str
    rank: int
    #: Whether the meta leader is killed at the same moment.
    has_failover: bool = False


def train(endpoints, name, shared, style, steps):
    hosts.drop_launchers_handlers()
    faulthandler.register(signal.SIGURG)
    shared = Path(shared)
    rank = int(os.environ["RANK"])

    def reach(point):
        """Waits for the fault if one is due here."""
        with contextlib.suppress(FileNotFoundError):
            (shared / f"due-{point}-{rank}").unlink()
            (shared / "partial").write_text(str(os.getpid()))
            (shared / "partial").rename(shared / "waiting")
            eventually((shared / f"raise-{os.getpid()}").exists)
            raise MemoryError("the fault")

    def reach_after(owner, function, point, is_once=False):
        def wrapper(*arguments):
            if is_once:
                setattr(owner, function, original)
            result = original(*arguments)
            reach(point)
            return result

        original = getattr(owner, function)
        setattr(owner, function, wrapper)

    torch.manual_seed(0)
    model = nn.Sequential(nn.EmbeddingBag(50, 4), nn.Dropout(0.2), nn.Linear(4, 1))
    data = list(torch.randint(50, (int(steps) * int(os.environ["WORLD_SIZE"]) * 2, 3)))
    cluster = es.connect(endpoints)
    print("the head runs", flush=True)
    reach("head")
    if "line" in style:
        est.restart_here(cluster, name)
    reach("line")
    # A waiting rank renews again and again, and would take a fault that is meant for its restart.
    reach_after(RollCall, "renew", "arrived", is_once=True)
    reach_after(meeting, "meet", "met")
    reach_after(tables, "open_tables", "converting")
    reach_after(call, "_find", "loading")
    if "group" in style:
        est.init_process_group()
    options = {"local": torch.optim.Adam, "overlap": True, "fresh": True, "launch_id": "one", "lease": LEASE}
    with est.Run(cluster, name, model, es.Adagrad(lr=0.1), directory=Path.cwd(), **options) as run:
        reach("opened")
        loader = DataLoader(data, 2, sampler=DistributedSampler(data, run.world_size, rank), num_workers=1)
        for count, ids in enumerate(run.batches(loader)):
            (shared / "beat").touch()
            if count == 3:
                reach("step")
            run.model(ids).square().mean().backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
    reach("end")
    weights = b"".join(one.numpy().tobytes() for one in run.materialize().state_dict().values())
    dist.barrier()
    (shared / f"bits-{rank}").write_text(json.dumps([run.step, hashlib.sha256(weights).hexdigest()]))


class Job:
    def __init__(self, stack, cluster, home, style, shape, steps):
        self.stack = stack
        self.cluster = cluster
        self.home = home
        self.host_count, self.ranks = shape
        self.port = hosts.free_port()
        self.script = [__file__, ",".join(cluster.endpoints), f"{home.parent.name}-{home.name}", home, style, steps]
        self.all = []
        self.current = {}
        home.mkdir()

    def start(self, index):
        command = hosts.torchrun(self.script, self.port, self.host_count, index, self.ranks)
        self.current[index] = self.stack.enter_context(hosts.Host(self.home / f"host-{len(self.all)}", command))
        self.all.append(self.current[index])

    def wait(self, what, condition):
        beat = self.home / "beat"
        beat.touch()
        while not condition():
            if time.time() > beat.stat().st_mtime + 120:
                for host in self.current.values():
                    host.send(signal.SIGURG)
                time.sleep(2)
                logs = "".join(f"\n==== {one.home.name}\n{one.log[-20000:]}" for one in self.all)
                pytest.fail(f"the job hangs before {what}{logs}")
            time.sleep(0.05)

    def arm(self, faults):
        for fault in faults[:1]:
            (self.home / f"due-{fault.point}-{fault.rank}").touch()

    def strike(self, fault, later):
        waiting = self.home / "waiting"
        self.wait(fault, waiting.exists)
        pid = int(waiting.read_text())
        waiting.unlink()
        leader = eventually(lambda: self.cluster.routing()["meta_leader"])
        if fault.has_failover:
            self.cluster.kill_node(leader)
        # The other ranks have got as far as they can, so the next fault hits their restart.
        time.sleep(0.3)
        self.arm(later)
        if fault.kind == "raise":
            (self.home / f"raise-{pid}").touch()
        elif fault.kind == "replace":
            self.replace(fault.rank // self.ranks)
        else:
            os.kill(pid, signal.SIGKILL if fault.kind == "kill" else signal.SIGSTOP)
        if fault.has_failover:
            time.sleep(2)
            self.cluster.start_node(leader)

    def replace(self, index):
        """The old host stays frozen, unless the new one needs its port. Even then, the others must notice silence."""
        self.current[index].freeze()
        if not index:
            time.sleep(LEASE + 3)
            self.current[index].__exit__()
        self.start(index)

    def run(self, faults):
        self.arm(faults)
        for index in range(self.host_count):
            self.start(index)
        for at, fault in enumerate(faults):
            self.strike(fault, faults[at + 1 :])
        results = [self.home / f"bits-{rank}" for rank in range(self.host_count * self.ranks)]
        self.wait("its end", lambda: all(one.exists() and one.read_text() for one in results))
        # After a replacement, the launchers wait for each other for minutes.
        for host in self.current.values():
            self.wait("the exit of its ranks", lambda one=host: set(one.processes()) <= {one.launcher.pid})
        if len(self.all) == self.host_count:
            assert [host.status() for host in self.all] == [0] * self.host_count
        assert not any("forcefully exiting" in host.log for host in self.all), "torchrun has waited for a rank"
        return {one.read_text() for one in results}


def check(cluster, home, style, shape, faults):
    """Returns how often a head has run in the disturbed job."""
    steps = 5 + 3 * sum(fault.point == "step" for fault in faults)
    with contextlib.ExitStack() as stack:
        expected = Job(stack, cluster, home / "calm", "plain", shape, steps).run([])
        job = Job(stack, cluster, home / "disturbed", style, shape, steps)
        assert job.run(faults) == expected and json.loads(*expected)[0] == steps
        return sum(host.log.count("the head runs") for host in job.all)


def is_possible(fault, style):
    """With the line, a restart skips the head. The end comes only once, and has a test of its own."""
    if "line" in style:
        return fault.point not in ("head", "end")
    return fault.point != "end" and not (fault.kind == "freeze" and fault.point in ("head", "line"))


def draw(seed, style, ranks):
    """Each kind meets each point within four seeds. Every third fault follows steps, and so ends a row of them."""
    generator = random.Random(f"{seed} {style}")
    points = list(enumerate(POINTS))
    generator.shuffle(points)
    faults = [Fault(generator.choice(["kill", "replace"]), "head", generator.randrange(ranks))] * ("line" in style)
    faults.append(Fault("kill", "step", generator.randrange(ranks)))
    for number, point in points:
        fault = Fault(KINDS[(seed + number) % len(KINDS)], point, generator.randrange(ranks))
        if is_possible(fault, style):
            faults.append(fault)
        if len(faults) % 3 == 0:
            faults.append(Fault(generator.choice(KINDS), "step", generator.randrange(ranks)))
    with_failover = generator.randrange(len(faults))
    return [fault._replace(has_failover=at == with_failover) for at, fault in enumerate(faults)]


@pytest.fixture(scope="module")
def servers(binary):
    with es.local(3, 2, server_args=PATIENT) as cluster:
        yield cluster


def test_a_kill_in_a_step_and_another_in_the_restart(small, tmp_path):
    faults = [Fault("kill", "step", 0), Fault("kill", "met", 1), Fault("raise", "step", 1), Fault("kill", "end", 1)]
    assert check(small, tmp_path, "line", (1, 2), faults) == 2


def test_a_host_is_lost_in_a_start_without_the_line(small, tmp_path):
    check(small, tmp_path, "group", (2, 1), [Fault("replace", "opened", 1)])


def test_ranks_that_freeze_in_their_meeting_are_killed(small, tmp_path):
    faults = [Fault("freeze", "arrived", 1), Fault("kill", "step", 2), Fault("freeze", "arrived", 0)]
    check(small, tmp_path, "plain", (1, 3), faults)


@pytest.mark.parametrize("index", [0, 1])
def test_a_host_that_freezes_in_its_head_is_replaced(small, tmp_path, index):
    check(small, tmp_path, "plain", (2, 1), [Fault("replace", "head", index)])


@pytest.mark.parametrize("index", [0, 1])
def test_a_surviving_host_keeps_its_head(small, tmp_path, index):
    assert check(small, tmp_path, "line", (2, 1), [Fault("replace", "step", index), Fault("freeze", "step", 0)]) == 3


@pytest.mark.parametrize("style", ["plain", "line", "group", "line group"])
@pytest.mark.parametrize("seed", range(int(os.environ.get("EVERSHARD_TEST_SEEDS", 2))))
def test_seeded_faults(servers, tmp_path, style, seed):
    # Styles with and without their own process group get different seeds, to cover each fault at each point.
    seed = 2 * seed + ("group" in style)
    faults = draw(seed, style, ranks=4)
    print(*faults, sep="\n")
    check(servers, tmp_path, style, (2, 2), faults)


if __name__ == "__main__":
    train(*sys.argv[1:])
