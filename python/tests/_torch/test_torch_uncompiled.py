"""A serving process does without PyTorch's compiler, and can still use it later."""

import pickle
import subprocess
import sys

import pytest
import torch
from torch import nn

import evershard as es
import evershard.torch as est
from evershard._torch.compat import private

IDS = torch.tensor([[1, 2], [3, 1]])


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.user, self.item, self.top = nn.Embedding(5, 4), nn.Embedding(5, 4), nn.Linear(4, 1)

    def forward(self, ids):
        return self.top(self.user(ids[:, 0]) * self.item(ids[:, 1]))


def serve(endpoints, name, optimizer):
    """Runs in a new process."""
    model = est.load(es.connect(endpoints), name, Model())
    with torch.no_grad():
        expected = model(IDS)
        assert "torch._dynamo" not in sys.modules and not private.may_have_optimizers()
        pickle.loads(bytes.fromhex(optimizer))
        assert private.may_have_optimizers()
        nodes = []
        compiled = torch.compile(model, backend=lambda graph, _: nodes.extend(graph.graph.nodes) or graph.forward)
        for _ in range(2):
            assert torch.equal(compiled(IDS), expected)
    assert sum(node.target is nn.functional.linear for node in nodes) == 1
    # The compiler has not entered a lookup.
    assert not [node for node in nodes if "evershard/_torch" in (node.stack_trace or "").rpartition("File ")[2]]
    print(expected.tolist())


def test_the_first_request_does_not_load_the_compiler(small, name):
    with est.Run(small, name, Model(), es.SGD(lr=0.1), local=torch.optim.SGD) as run:
        for ids in run.batches([IDS]):
            run.model(ids).sum().backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
    optimizer = pickle.dumps(torch.optim.SGD([torch.zeros(1)])).hex()
    command = [sys.executable, __file__, ",".join(small.endpoints), name, optimizer]
    said = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=120).stdout
    with torch.no_grad():
        assert said.strip() == str(est.load(small, name, Model())(IDS).tolist())


def test_the_compiler_skips_the_loops_of_a_compiled_function(small, name):
    def train(run, fail_at):
        total = 0
        for _ in run.epochs(2):
            for index, ids in enumerate(run.batches([IDS] * 4)):
                if run.step == fail_at:
                    raise MemoryError
                run.model(ids).sum().backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
                total += index
                if index == 2:
                    break
        return total

    def start(name, function, fail_at=None):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(5, 4), nn.Linear(4, 1))
        with est.Run(small, name, model, es.SGD(lr=0.1), local=torch.optim.SGD) as run:
            return function(run, fail_at), run.materialize()(IDS).tolist()

    compiled = torch.compile(train, backend="eager")
    with pytest.raises(MemoryError):
        start(name, compiled, fail_at=4)
    assert start(name, compiled) == start(f"{name}-plain", train)


if __name__ == "__main__":
    serve(*sys.argv[1:])
