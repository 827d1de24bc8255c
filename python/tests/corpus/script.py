"""What a program gets: a cluster, and a record of what it observes. It also works with the previous release."""

import hashlib
import json
import multiprocessing
import os
import subprocess
import time
import warnings
from collections.abc import Mapping
from pathlib import Path

import torch
import torch.distributed as dist

import evershard as es
import evershard.torch as est
from evershard.local import find_binary

#: For clusters that lose no node: no elections on a busy machine.
CALM = ["--heartbeat-ms=200", "--election-min-ms=1000", "--election-max-ms=1500"]
PROCESS_SECONDS = 200


class Script:
    """The record is a file of JSON lines, so that a program's children add to it, also if they are killed later."""

    def __init__(self, endpoints, namespace, home):
        self.endpoints = endpoints
        self.namespace = namespace
        #: For files that releases may write differently, such as checkpoints. Those of the working directory count.
        self.scratch = home / "scratch"
        self._record = home / "record"
        self._clients = {}

    @property
    def cluster(self):
        """This process's client of one node that all programs share. To break or configure servers, use `es.local`."""
        if os.getpid() not in self._clients:
            self._clients[os.getpid()] = es.connect(self.endpoints, namespace=self.namespace)
        return self._clients[os.getpid()]

    def note(self, name, value):
        """Records a value that must be equal in the previous release: JSON, a tensor, a state dict or a plain model."""
        self._add("value", [name, _as_json(value)])

    def expect(self, name, value, right):
        """As `note`, for a value that must equal `right`."""
        self.note(name, value)
        self.require(_as_json(value) == _as_json(right), f"{name} is {_as_json(value)} instead of {_as_json(right)}")

    def require(self, is_met, fault):
        if not is_met:
            self._add("fault", fault)

    def expect_stored(self, model, like, run="run", name="stored"):
        """Readers of the run must get the bits of `like`, a plain model or its state. `model` is a new one."""
        self.expect(name, est.materialize(est.load(self.cluster, run, model)), like)

    def expect_warning(self, beginning):
        """Such as ``"LoopWarning: run 'run' has passed"``. Only the text before a message's first colon is recorded."""
        self._add("expected", beginning)

    def ctl(self, *words, cluster=None):
        """Runs evershardctl in the client's namespace, and returns the ``CompletedProcess``."""
        cluster = cluster or self.cluster
        command = [Path(find_binary()).with_name("evershardctl"), "--endpoints", ",".join(cluster.endpoints)]
        environment = {**os.environ, "EVERSHARD_NAMESPACE": cluster.namespace, "EVERSHARD_CONFIG": os.devnull}
        command += map(str, words)
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)

    def start(self, function, *arguments, **variables):
        """Forks a process with these further environment variables. Pass it to `wait`."""

        def main():
            os.environ.update({name: str(value) for name, value in variables.items()})
            function(*arguments)

        process = multiprocessing.get_context("fork").Process(target=main)
        process.start()
        return process

    def wait(self, *processes):
        """Returns their exit codes. A process that hangs is killed."""
        deadline = time.monotonic() + PROCESS_SECONDS
        for process in processes:
            process.join(max(deadline - time.monotonic(), 0))
            process.kill()
            process.join()
        return [process.exitcode for process in processes]

    def ranks(self, function, count=2):
        """Calls ``function(rank)`` in each process of a new process group, and returns their exit codes."""
        store = self.scratch / f"group-{time.monotonic_ns()}"

        def main(rank):
            dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=count)
            function(rank)

        return self.wait(*[self.start(main, rank, GLOO_SOCKET_IFNAME="lo") for rank in range(count)])

    def record_warnings(self, kind=UserWarning):
        def show(message, category, *_):
            if issubclass(category, kind):
                self._add("warning", f"{category.__name__}: {str(message).partition(': ')[0]}")

        warnings.simplefilter("always", kind)
        warnings.showwarning = show

    def outcome(self):
        lines = self._record.read_text().splitlines() if self._record.exists() else []
        found = {"value": [], "fault": [], "warning": [], "expected": []}
        for kind, entry in map(json.loads, lines):
            found[kind].append(entry)
        faults = found["fault"]
        values = {}
        for name, value in found["value"]:
            if values.setdefault(name, value) != value:
                faults.append(f"two different values are named {name}")
        given = sorted(set(found["warning"]))
        unexpected = [f"unexpected {text}" for text in given if not text.startswith(tuple(found["expected"]))]
        missing = [f"no {start}" for start in found["expected"] if not any(text.startswith(start) for text in given)]
        return {"values": values, "faults": faults, "wrong_warnings": unexpected + missing}

    def _add(self, kind, entry):
        with self._record.open("a") as file:
            file.write(json.dumps([kind, entry]) + "\n")


def eventually(condition, seconds=30):
    """Returns the first true result, or the last one. Servers need a moment to show what a run has reported."""
    deadline = time.monotonic() + seconds
    while not (found := condition()) and time.monotonic() < deadline:
        time.sleep(0.1)
    return found


def digest_of(value):
    """Of the tensors and numbers in a model or a nested state. Its texts may be paths or random ids."""
    digest = hashlib.blake2b(digest_size=8)

    def add(one):
        if isinstance(one, torch.nn.Module):
            add(one.state_dict())
        elif isinstance(one, torch.Tensor):
            values = one.detach().to_dense().clone(memory_format=torch.contiguous_format)
            digest.update(values.view(-1).view(torch.uint8).numpy().tobytes())
        elif isinstance(one, (int, float)):
            digest.update(repr(one).encode())
        elif isinstance(one, Mapping):
            add([one[key] for key in sorted(one, key=str)])
        elif isinstance(one, (list, tuple)):
            for item in one:
                add(item)

    add(value)
    return digest.hexdigest()


def _as_json(value):
    is_state = isinstance(value, Mapping) and any(isinstance(one, torch.Tensor) for one in value.values())
    if is_state or isinstance(value, (torch.Tensor, torch.nn.Module)):
        return digest_of(value)
    # NaN would differ from itself.
    return json.loads(json.dumps(value), parse_constant=str)
