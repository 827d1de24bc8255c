"""The functions of PyTorch and its frameworks that the package wraps, because they have no hooks.

Each wrapper lives with its topic, and leaves models without weights on a cluster as they were. The import
installs five of them. `PATCHES` says what installs the others.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import re
import sys
import threading
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import torch.library


class Patch(NamedTuple):
    """A function of a module, or a method of one of its classes."""

    module: str
    #: Empty for a function.
    class_name: str
    attribute: str
    #: Whether some versions of its library lack it.
    is_optional: bool = False

    @property
    def applies(self) -> bool:
        if not self.module.startswith("torch."):
            return self.module in sys.modules
        return dist.is_available() or not re.search("distributed|parallel", self.module)

    def owner(self) -> Any:
        """Raises `AttributeError` or `ImportError` if PyTorch lacks the function."""
        module = importlib.import_module(self.module)
        owner = getattr(module, self.class_name) if self.class_name else module
        getattr(owner, self.attribute)
        return owner


class FirstUse:
    """Installers that wait until the program first needs their wrappers."""

    def __init__(self) -> None:
        self._waiting: list[Callable[[], None]] = []
        self._is_used = False
        self._lock = threading.RLock()

    def add(self, install: Callable[[], None]) -> None:
        with self._lock:
            if self._is_used:
                install()
            else:
                self._waiting.append(install)

    def install(self) -> None:
        """Returns when all of them have run, also if another thread runs them."""
        if not self._is_used:
            with self._lock:
                while self._waiting:
                    install = self._waiting.pop(0)
                    try:
                        install()
                    except RuntimeError:
                        # A script that catches the error must not continue without these wrappers.
                        self._waiting.insert(0, install)
                        raise
                self._is_used = True


#: The process creates its first optimizer of any kind, or its first weight on a cluster.
first_optimizer = FirstUse()
first_weight = FirstUse()
#: The installers of _frameworks/wrappers.py, for `wrap_frameworks`.
of_frameworks: list[Callable[[], None]] = []

_DDP = ("torch.nn.parallel", "DistributedDataParallel")
_SCHEDULERS = "torch.optim.lr_scheduler"
_MONITOR = ("LearningRateMonitor", "_check_duplicates_and_update_name")
_PRETRAINED = ("transformers.modeling_utils", "PreTrainedModel")
_SAVED_MODULE = ("peft.utils.other", "ModulesToSaveWrapper")
_COLLISIONS = ("torchrec.modules.mc_modules", "MCHManagedCollisionModule")
PATCHES = {
    # Installed by the import.
    "add group": Patch("torch.optim", "Optimizer", "add_param_group"),
    "new scheduler": Patch(_SCHEDULERS, "LRScheduler", "__init__"),
    "load module": Patch("torch.nn", "Module", "load_state_dict"),
    "load embedding": Patch("torch.nn", "Embedding", "_load_from_state_dict"),
    "load bag": Patch("torch.nn", "EmbeddingBag", "_load_from_state_dict"),
    # Installed by `first_optimizer`. These schedulers do not call their base class.
    "new plateau scheduler": Patch(_SCHEDULERS, "ReduceLROnPlateau", "__init__"),
    "new sequential scheduler": Patch(_SCHEDULERS, "SequentialLR", "__init__"),
    "new chained scheduler": Patch(_SCHEDULERS, "ChainedScheduler", "__init__"),
    "set epoch": Patch("torch.utils.data", "DistributedSampler", "set_epoch"),
    "iterate sampler": Patch("torch.utils.data", "DistributedSampler", "__iter__"),
    # Installed by `first_weight`. ``clip_grad_norm_`` calls the first two, also if the program imported it earlier.
    "total norm": Patch("torch.nn.utils.clip_grad", "", "_get_total_norm"),
    "clip": Patch("torch.nn.utils.clip_grad", "", "_clip_grads_with_norm_"),
    "clip by norm": Patch("torch.nn.utils", "", "clip_grads_with_norm_"),
    "requires grad": Patch("torch.nn", "Module", "requires_grad_"),
    "broadcast": Patch("torch.distributed", "", "_broadcast_coalesced"),
    "DDP parameters": Patch(*_DDP, "_build_params_for_reducer"),
    "DDP join": Patch(*_DDP, "join_hook"),
    "step scheduler": Patch(_SCHEDULERS, "LRScheduler", "step"),
    # Likewise. These check the lengths of their lists before they call their base class.
    "new lambda scheduler": Patch(_SCHEDULERS, "LambdaLR", "__init__"),
    "new multiplying scheduler": Patch(_SCHEDULERS, "MultiplicativeLR", "__init__"),
    "new cyclic scheduler": Patch(_SCHEDULERS, "CyclicLR", "__init__"),
    "new one-cycle scheduler": Patch(_SCHEDULERS, "OneCycleLR", "__init__"),
    "plateau scheduler's lists": Patch(_SCHEDULERS, "ReduceLROnPlateau", "__init__"),
    # Installed with the first `PartitionDataset`.
    "iterate loader": Patch("torch.utils.data", "DataLoader", "__iter__"),
    # Installed with the first loop over leased data.
    "backward": Patch("torch.autograd", "", "backward"),
    "dispatch": Patch("accelerate.data_loader", "DataLoaderDispatcher", "_fetch_batches"),
    # Installed when an embedding is converted, or added to a module.
    "read pretrained": Patch(*_PRETRAINED, "_load_pretrained_model", is_optional=True),
    "finish pretrained": Patch(*_PRETRAINED, "_finalize_model_loading", is_optional=True),
    "save pretrained": Patch(*_PRETRAINED, "save_pretrained", is_optional=True),
    "save adapter": Patch("peft.peft_model", "PeftModel", "save_pretrained", is_optional=True),
    "list adapter's keys": Patch(*_SAVED_MODULE, "adapter_state_dict_load_map", is_optional=True),
    "load adapter's module": Patch(*_SAVED_MODULE, "_load_from_state_dict", is_optional=True),
    # Installed by a job that keeps a local state.
    "save collisions": Patch(*_COLLISIONS, "_save_to_state_dict", is_optional=True),
    "load collisions": Patch(*_COLLISIONS, "_load_from_state_dict", is_optional=True),
    # Installed by a conversion, or an optimizer with named groups.
    "rate labels": Patch("pytorch_lightning.callbacks", *_MONITOR, is_optional=True),
    "rate labels of the unified package": Patch("lightning.pytorch.callbacks", *_MONITOR, is_optional=True),
    # Installed in torchrun, by ``--rdzv-backend evershard``.
    "run agent": Patch("torch.distributed.elastic.agent.server.api", "SimpleElasticAgent", "run"),
    # Installed with the first state of a table, because the import is slow.
    "plan load": Patch("torch.distributed.checkpoint.default_planner", "DefaultLoadPlanner", "set_up_planner"),
}
installed: set[str] = set()
_kernels = torch.library.Library("aten", "IMPL")


def wrap_frameworks() -> None:
    """Wraps the libraries that the script has imported so far, such as transformers and Lightning."""
    for install in of_frameworks:
        install()


def wrap(name: str, wrapper: Callable[..., Any]) -> None:
    """Installs one of `PATCHES`, once. `wrapper` takes the original function, and then its arguments."""
    patch = PATCHES[name]
    if name in installed or not patch.applies:
        return
    installed.add(name)
    try:
        owner = patch.owner()
    except (AttributeError, ImportError) as error:
        installed.remove(name)
        if patch.is_optional:
            # Its module may still be being imported.
            return
        raise RuntimeError(
            f"the installed {patch.module} lacks {patch.attribute} of {patch.class_name or patch.module}, which "
            "evershard.torch must adapt to weights on a cluster: use a version that the PyTorch guide lists"
        ) from error
    original = getattr(owner, patch.attribute)
    if patch.attribute not in vars(owner):
        original = functools.wraps(original)(_inherited(owner, patch.attribute))

    @functools.wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    is_static = isinstance(inspect.getattr_static(owner, patch.attribute), staticmethod)
    setattr(owner, patch.attribute, staticmethod(wrapped) if is_static else wrapped)


def watch_aliases(check: Callable[[torch.Tensor, torch.Tensor], None]) -> None:
    """Calls `check` before ``target.data = values``, which reaches neither hook of a tensor subclass."""
    operator = torch.ops.aten._has_compatible_shallow_copy_type.default

    def kernel(target: torch.Tensor, values: torch.Tensor) -> bool:
        check(target, values)
        return bool(operator.decompose(target, values))

    if "aliases" not in installed:
        installed.add("aliases")
        _kernels.impl("_has_compatible_shallow_copy_type", kernel, "PythonTLSSnapshot")


def _inherited(owner: Any, attribute: str) -> Callable[..., Any]:
    """A subclass with several bases must still reach the next one."""
    return lambda self, *args, **kwargs: getattr(super(owner, self), attribute)(*args, **kwargs)
