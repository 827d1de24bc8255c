"""What importing `evershard.torch` does to PyTorch, in a process that has not imported it yet."""

import subprocess
import sys

SCRIPT = """
import gc, sys
import torch
import torch.distributed.algorithms.join, torch.utils.data
from torch import nn


def functions():
    found = {}
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == "torch" and type(module) is type(sys):
            for owner in (module, *(one for one in list(vars(module).values()) if type(one) is type or has_meta(one))):
                for key, value in list(vars(owner).items()):
                    if callable(value) or isinstance(value, (staticmethod, classmethod, property)):
                        found[owner, key] = value
    return found


def has_meta(one):
    return issubclass(type(one), type) and str(vars(one).get("__module__")).startswith("torch")


def has_kernel():
    operator = "aten::_has_compatible_shallow_copy_type"
    return torch._C._dispatch_has_kernel_for_dispatch_key(operator, "PythonTLSSnapshot")


def is_ours(value):
    code = getattr(getattr(value, "__func__", value), "__code__", None)
    return "evershard" in getattr(code, "co_filename", "").split("/")[-5:-1]


model = nn.Sequential(nn.Embedding(4, 2), nn.Linear(2, 1))
older = torch.optim.SGD(model.parameters(), lr=0.1)
before = functions()
events = []
sys.addaudithook(lambda event, _: event in ("gc.get_objects", "gc.get_referrers") and events.append(event))

import evershard as es
import evershard.torch as est

changed = [key for key, value in functions().items() if (before[key] is not value if key in before else is_ours(value))]
print(sorted(f"{owner.__name__}.{key}" for owner, key in changed), events, has_kernel())

with es.connect(sys.argv[1].split(",")) as cluster:
    est.convert(model, cluster, es.SGD(lr=0.1), name=sys.argv[2])
print(len(older.param_groups[0]["params"]), events, has_kernel())
"""
PATCHED = [
    "Embedding._load_from_state_dict",
    "EmbeddingBag._load_from_state_dict",
    "LRScheduler.__init__",
    "Module.load_state_dict",
    "Optimizer.add_param_group",
]


def test_the_import_changes_five_functions_and_the_rest_waits_for_a_table(small, name):
    command = [sys.executable, "-c", SCRIPT, ",".join(small.endpoints), name]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout.splitlines() == [f"{PATCHED} [] False", "2 ['gc.get_objects'] True"], done.stderr
