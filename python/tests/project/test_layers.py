"""The boundaries inside the package.

Imports go one way; those inside functions and under TYPE_CHECKING count too. Only job.py uses private members of a
worker, only _step/threads.py makes threads, and only _torch/compat/ patches PyTorch, uses its private names or
inspects the interpreter. A layer uses only what earlier layers export, and none of their private members.
"""

import ast
import collections
import functools
import graphlib
import importlib.util
import inspect
import re
import sys
from pathlib import Path

import pytest
import torch

import evershard as es
from evershard._torch.compat import patches

PACKAGE = Path(__file__).resolve().parents[2] / "evershard"
LAYERS = ["compat", "device", "tables", "ranks", "pull", "grad", "layers", "model", "optim", "data"]
#: The client is the rest of the package, which works without PyTorch.
FOLDERS = ["_local_state", "_run", "_diagnostics", "_launch", "_frameworks"]
ORDER = ["client", *LAYERS, *FOLDERS, "_resume.py", "torch.py", "_tools", "slurm.py", "check_resume.py"]
RUN_FOLDERS = ["stored", "ranks", "loaders", "loop", "values", "weights", "start", "run"]
#: The files that name private parts of PyTorch, Python or another library.
UNPORTABLE = ("_torch/compat/", "_launch/heap.py", "_launch/open_files.py")
UNPORTABLE += ("_frameworks/lightning/private.py", "_frameworks/transformers/private.py")
UNPORTABLE += ("_frameworks/transformers/tested_code.py",)
#: What the client's public classes offer to the layers, and hide from programs.
CLIENT_INTERFACE = {"_another", "_catalog", "_connection", "_create_tensors", "_deferred", "_groups", "_in"}
CLIENT_INTERFACE |= {"_lookahead", "_recipe", "_set_optimizer", "_settled", "_source", "_unsettled"}
CLIENT_INTERFACE |= {"_wait_for_urgent_rows", "_write_optimizers"}


def import_graph(package):
    """The modules of the package that each of its modules imports."""
    paths = {".".join(path.relative_to(package.parent).with_suffix("").parts): path for path in package.rglob("*.py")}
    modules = {name.removesuffix(".__init__") for name in paths} | {f"{package.name}._evershard"}
    graph = {}
    for name, path in paths.items():
        imported = set()
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Import):
                imported |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                source = importlib.util.resolve_name("." * node.level + (node.module or ""), name.rpartition(".")[0])
                members = (f"{source}.{alias.name}" for alias in node.names)
                imported |= {member if member in modules else source for member in members}
        graph[name.removesuffix(".__init__")] = imported & modules
    return graph


def test_the_package_has_no_import_cycle():
    graph = import_graph(PACKAGE)
    assert "evershard.table" in graph["evershard.cluster"]
    graphlib.TopologicalSorter(graph).prepare()


@pytest.mark.parametrize(
    "back",
    [
        "def late():\n    import package.upper",
        "if TYPE_CHECKING:\n    from package.upper import Name",
        "from . import upper",
        "from package import Name",
    ],
)
def test_a_cycle_is_found(tmp_path, back):
    package = tmp_path / "package"
    package.mkdir()
    (package / "__init__.py").write_text("from package.upper import Name")
    (package / "upper.py").write_text("from package import lower")
    (package / "lower.py").write_text(back)
    with pytest.raises(graphlib.CycleError):
        graphlib.TopologicalSorter(import_graph(package)).prepare()


def sources():
    """The text of each module of the library, by its path in the package."""
    paths = (path for path in PACKAGE.rglob("*.py*") if path.suffix in (".py", ".pyi"))
    found = {path.relative_to(PACKAGE).as_posix(): path.read_text(encoding="utf-8") for path in paths}
    return {path: text for path, text in found.items() if not path.startswith("demo/")}


def is_private(name):
    return isinstance(name, str) and re.fullmatch(r"_[A-Za-z]\w*", name) is not None


@functools.cache
def members_used(tree):
    """Each attribute, also of ``getattr`` and its relatives: the source of its owner, its name, and if it is set."""
    found = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            found.append((ast.unparse(node.value), node.attr, not isinstance(node.ctx, ast.Load)))
        elif isinstance(node, ast.Call) and re.fullmatch(r"(get|has|set|del)attr", ast.unparse(node.func)):
            name, is_set = getattr(node.args[1], "value", None), node.func.id[:3] in ("set", "del")
            found.append((ast.unparse(node.args[0]), name if isinstance(name, str) else "", is_set))
    return found


def worker_intrusions(tree):
    for owner, name, is_set in members_used(tree):
        if re.search(r"(^|[._])(worker|job)(\(\))?$", owner) and (is_private(name) or is_set):
            yield f"{owner}.{name}"


def own_threads(tree):
    for owner, name, _ in members_used(tree):
        if owner == "atexit" or (owner == "threading" and name in ("Thread", "Timer")):
            yield f"{owner}.{name}"
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module in ("threading", "atexit"):
            yield ast.unparse(node)


def inspections(tree):
    """Uses of frames, bytecode and the heap."""
    names = [f"{owner}.{name}" for owner, name, _ in members_used(tree)]
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            names += [f"{node.module}.{alias.name}" for alias in node.names]
    functions = r"dis\.|gc\.get_|traceback\.(walk|extract)|inspect\.(stack|trace|\w*frame|getsource)"
    members = r"(co|gi|cr|tb)_\w+|f_(back|code|globals|lasti|locals)|_getframe|_current_frames|getrefcount|settrace"
    return [name for name in names if re.match(rf"{functions}|.*\.({members})$", name)]


def plain_warnings(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and re.search(r"(^|\.)warn(_once)?$", ast.unparse(node.func)):
            category = ast.unparse(node.args[1]) if node.args[1:] else ""
            if category != "category" and not (category.endswith("Warning") and hasattr(es.errors, category)):
                yield ast.unparse(node)[:60]


def part_of(path):
    first = path.removeprefix("_torch/").partition("/")[0]
    return next((part for part in (first, f"{first}.py") if part in ORDER), "client")


@functools.cache
def trees():
    return {path: ast.parse(text) for path, text in sources().items()}


@functools.cache
def definitions():
    """For each member of a class, the parts of the package that define one of that name."""
    parts = collections.defaultdict(set)
    for path, tree in trees().items():
        names = {name for owner, name, is_set in members_used(tree) if is_set and owner == "self"}
        for member in (member for node in ast.walk(tree) if isinstance(node, ast.ClassDef) for member in node.body):
            targets = getattr(member, "targets", [getattr(member, "target", None)])
            names |= {getattr(member, "name", ""), *(getattr(one, "id", "") for one in targets)}
        for name in names:
            parts[name].add("compat" if path.startswith(UNPORTABLE) else part_of(path))
    return dict(parts)


def imports(tree):
    """Each import from the package: the path below it, and the name."""
    for node in ast.walk(tree):
        for alias in node.names if isinstance(node, (ast.Import, ast.ImportFrom)) else ():
            assert not getattr(node, "level", 0), "imports are absolute"
            parts = f"{getattr(node, 'module', '')}.{alias.name}".strip(".").split(".")
            if parts[0] == "evershard":
                yield "/".join(parts[1:-1]), parts[-1]


@functools.cache
def exports(layer):
    lazy = {"collections"} if layer == "model" else set()
    return {name for _, name in imports(trees()[f"_torch/{layer}/__init__.py"])} | lazy


def layer_intrusions(part, tree, may_use_private_names=False):
    imported = set()
    for path, name in imports(tree):
        other = part_of(f"{path}/{name}")
        if other == part or (other == "client" and not path.startswith("_torch")):
            continue
        imported.add(name)
        is_exported = other in LAYERS and path == f"_torch/{other}" and name in exports(other)
        is_open = other in ("compat", *FOLDERS, "_resume.py", "_tools")
        if ORDER.index(other) > ORDER.index(part) or is_private(name) or not (is_exported or is_open):
            yield f"{path}: {name}"
    # The private names in compat are PyTorch's, a collection's are TorchRec's, and `_replace` is a named tuple's.
    for owner, name, _ in () if may_use_private_names else members_used(tree):
        is_foreign = owner in imported or part not in definitions().get(name, {part})
        if is_private(name) and is_foreign and owner != "collection" and name not in (*CLIENT_INTERFACE, "_replace"):
            yield f"{owner}.{name}"


def test_a_layer_uses_only_the_interfaces_of_earlier_layers():
    assert {path.split("/")[1] for path in trees() if path.startswith("_torch/")} == {*LAYERS, "__init__.py"}
    found = [
        f"{path}: {intrusion}"
        for path, tree in trees().items()
        for intrusion in layer_intrusions(part_of(path), tree, path.startswith(UNPORTABLE))
    ]
    assert found == []


def test_a_folder_of_the_run_imports_only_earlier_ones():
    def place(path):
        return RUN_FOLDERS.index(path.split("/")[1] if path.count("/") > 1 else "run")

    own = {path: tree for path, tree in trees().items() if path.startswith("_run/")}
    used = [(path, f"{at}/{name}") for path, tree in own.items() for at, name in imports(tree) if at.startswith("_run")]
    assert used and [(path, other) for path, other in used if place(other) > place(path)] == []


@pytest.mark.parametrize("core", ["client", "optim", "_local_state", "_run"])
@pytest.mark.parametrize("outer", ["_diagnostics.stalls", "_launch.heap", "_frameworks.kept", "_tools.check"])
def test_an_import_of_outer_code_by_the_core_is_found(core, outer):
    assert list(layer_intrusions(core, ast.parse(f"def late():\n    import evershard.{outer}")))


@pytest.mark.parametrize(
    "source",
    [
        "from evershard._torch.optim import Optimizer",
        "import evershard._run.run",
        "from evershard._torch.grad.handle import Handle",
        "from evershard._torch.handle import Handle",
        "from evershard._torch.grad import share",
        "from evershard._torch.pull import ahead\nahead._fetch",
        "optimizer._own_groups",
        "getattr(handle, '_grad_view')",
        "self._require_one_model()",
        "cluster._native",
    ],
)
def test_an_intrusion_into_a_layer_is_found(source):
    assert list(layer_intrusions("layers", ast.parse(source)))


def test_each_export_is_used_by_another_layer():
    used = {one for path, tree in trees().items() for one in imports(tree) if part_of(one[0]) != part_of(path)}
    assert {(f"_torch/{layer}", name) for layer in LAYERS for name in exports(layer)} - used == set()


@functools.cache
def own_names():
    """The private names that the package defines, or stores on objects of PyTorch."""
    stored = {"_cluster_buffers", "_cluster_layers", "_loading_tables", "_plain_class", "_plain_groups"}
    return stored | {name for name, parts in definitions().items() if parts != {"compat"}}


@functools.cache
def pytorch_names():
    """The private names in the source of PyTorch's classes that the package works with, and of its native ones."""
    modules = [torch.nn.modules.module, torch.nn.parallel.distributed, torch.optim.lr_scheduler]
    modules += [sys.modules[torch.optim.Optimizer.__module__], torch.distributed.distributed_c10d]
    modules += [torch.utils.data.dataloader]
    if patches.PATCHES["plan load"].applies:
        modules.append(importlib.import_module(patches.PATCHES["plan load"].module))
    names = {name for module in modules for name in re.findall(r"\b_[A-Za-z]\w*", inspect.getsource(module))}
    natives = (torch, torch._C, torch.Tensor, torch.UntypedStorage, torch.autograd, torch.autograd.Variable)
    natives += (torch.distributed, torch.distributed.Reducer, torch.distributed.ProcessGroup)
    return names.union(*map(dir, natives))


def pytorch_intrusions(tree):
    imported = set()
    for node in ast.walk(tree):
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            for alias in node.names:
                parts = [*getattr(node, "module", "").split("."), *alias.name.split(".")]
                parts = list(filter(None, parts))
                if parts[0] == "torch":
                    imported.add(alias.asname or alias.name.partition(".")[0])
                    yield from filter(is_private, parts)
        elif isinstance(node, ast.ClassDef) and any(re.search(r"Module|Rows", ast.unparse(one)) for one in node.bases):
            overrides = (one.name for one in node.body if isinstance(one, ast.FunctionDef) and is_private(one.name))
            yield from (name for name in overrides if hasattr(torch.nn.Module, name))
    for owner, name, is_set in members_used(tree):
        is_pytorch = re.match(r"\w*", owner).group() in imported
        # The package's own classes also use these names.
        is_shared = name in own_names() and (name not in ("_parameters", "_modules", "_version") or owner == "self")
        # This is Lightning's.
        is_shared |= owner.endswith("combined_loader")
        is_internal = is_private(name) and (is_pytorch or (name in pytorch_names() and not is_shared))
        if (is_pytorch and is_set) or is_internal:
            yield f"{owner}.{name}"


@pytest.mark.parametrize(
    "find, allowed, examples",
    [
        (worker_intrusions, ("job.py",), ["worker._step", "self._worker.job._lease", "worker.tick = guard"]),
        # These two only run other processes.
        (own_threads, ("_step/threads.py", "local.py", "ctl.py"), ["threading.Thread()", "atexit.register(end)"]),
        (
            inspections,
            UNPORTABLE,
            ["sys._getframe()", "inspect.currentframe()", "from gc import get_objects", "code.co_names", "dis.opname"],
        ),
        (plain_warnings, (), ["warnings.warn('text')", "warnings.warn('text', UserWarning)"]),
        (
            pytorch_intrusions,
            UNPORTABLE,
            [
                "from torch import nn\nnn.Module.forward = ours",
                "import torch\nsetattr(torch.autograd, name, ours)",
                "from torch.utils._pytree import tree_map",
                "module._parameters",
                "getattr(tensor, '_backward_hooks', None)",
                "class Ours(nn.Module):\n    def _apply(self): ...",
            ],
        ),
    ],
)
def test_a_boundary_holds(find, allowed, examples):
    assert [example for example in examples if not list(find(ast.parse(example)))] == []
    checked = {path: tree for path, tree in trees().items() if not path.startswith(allowed)}
    assert [f"{path}: {found}" for path, tree in checked.items() for found in find(tree)] == []


@pytest.mark.parametrize("name", patches.PATCHES)
def test_pytorch_has_each_patched_function(name):
    patch = patches.PATCHES[name]
    assert not patch.applies or callable(getattr(patch.owner(), patch.attribute))
    assert any(f'"{name}"' in text for path, text in sources().items() if not path.endswith("compat/patches.py"))


def test_a_missing_function_is_refused(monkeypatch):
    monkeypatch.setitem(patches.PATCHES, "gone", patches.Patch("torch.nn", "Module", "_gone"))
    first_use = patches.FirstUse()
    first_use.add(lambda: patches.wrap("gone", print))
    for _ in range(2):
        with pytest.raises(RuntimeError, match="lacks _gone of Module"):
            first_use.install()


def test_pytorch_has_each_private_name():
    """Many uses have a fallback, which would otherwise hide that a version has renamed something."""
    used = set()
    of_others = ("collisions.py", "libraries.py", "reductions.py")
    for path, text in sources().items():
        if path.startswith("_torch/compat/") and not path.endswith(of_others):
            nodes = list(ast.walk(ast.parse(text)))
            names = {getattr(node, "attr", None) or getattr(node, "value", None) for node in nodes}
            own = {node.attr for node in nodes if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "self"}
            used |= set(filter(is_private, names - own))
    root, known = Path(torch.__file__).parent, {*pytorch_names(), *dir(sys), patches.PATCHES["dispatch"].attribute}
    paths = ["_dynamo/eval_frame.py", "distributed/algorithms/_checkpoint/checkpoint_wrapper.py", "_ops.py"]
    for path in (*paths, "nn/utils/clip_grad.py", "serialization.py", "distributed/tensor/_api.py"):
        known.update(re.findall(r"\w+", (root / path).read_text(encoding="utf-8")))
    for path in (root / "distributed/fsdp").glob("*.py"):
        known.update(re.findall(r"\w+", path.read_text(encoding="utf-8")))
    known.add("_initial_iter_for_state_dict")  # This is torchdata's.
    known.update(patch.attribute for patch in patches.PATCHES.values() if not patch.module.startswith("torch."))
    if torch.__version__ < "2.7":
        known.add("_storage_Use_Count")  # Only its builds with CUDA have this.
    missing = {name for name in used - known if not hasattr(torch.ops.aten, name)}
    assert {"_version", "_task_info", "_storage_Use_Count"} <= used
    assert missing == set()
