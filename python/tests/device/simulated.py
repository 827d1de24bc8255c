"""An accelerator for machines without one: it computes with the CPU's kernels, and enforces the rules of a GPU.

- Its tensors are plain ``torch.Tensor`` objects, which neither NumPy nor an operator with host tensors accepts.
- Backward passes run on PyTorch's thread for the device, and random numbers come from its own generator.
- A non-blocking copy to pinned memory arrives only when the host waits. The source of one from pinned memory must not
  change until then.
- A copy to the host on a second stream reads its source as late as it can, and must wait for the first one.
- The process group `BACKEND` takes only its tensors. Its collectives end later, before the device's next operation.
  An earlier event does not wait for them, nor does a blocking copy on a second stream without ``wait_stream``.
- A new thread must select the device before it uses it, since CUDA would give it a context on the first GPU. Each one
  that does not is listed in the file that `CARELESS_VARIABLE` names, because a background thread may swallow an error.
- After `hang`, the host can still queue kernels, collectives and events, but none of them ends.
- A forked process that frees pinned memory exits with `ABORTED`.
- Inside `another_current_device`, whatever does not name the device's index raises.
- As in the oldest supported PyTorch, pinning a batch turns its tuples into lists, and the device's ``GradScaler`` has
  no kernel for host tensors.
- Inside `checking_streams`, all streams are alike, and each unordered use of memory by two of them is listed.

`traffic` counts copies and waits, and `volume` their bytes. `kernels` counts operators, and `unordered` those that add
with atomics on CUDA. `is_awaited` shows ranks that wait in a collective, and the module counts memory as
``torch.cuda`` does. It has one device, no sparse tensors and no graphs, and says nothing about speed.
A process can register only one such device, before its first backward pass.
"""

import collections
import contextlib
import ctypes
import functools
import os
import threading
import time
import traceback
import types
import weakref

import torch
import torch.distributed as dist
from stream_order import Order
from torch.utils import _device, backend_registration
from torch.utils._pytree import tree_flatten
from torch.utils.data._utils import pin_memory as pinning

try:
    from evershard._torch.compat import variables
except ImportError:
    # The benchmark also counts release 0.10.0.
    from evershard._run.values import variables

# As with ``torch.cuda``, a run must not take this module's state for the script's.
variables._LIBRARIES = {*variables._LIBRARIES, __name__, "stream_order"}

NAME, BACKEND = "simulated", "simulated_collectives"
#: Its keys are "up", "down" and "waits".
traffic = collections.Counter()
#: The bytes that have gone "up" and "down".
volume = collections.Counter()
#: The calls of each operator that computes on the device, and of those whose float sums have no fixed order on CUDA.
kernels, unordered = collections.Counter(), collections.Counter()
ABORTED = 134
CARELESS_VARIABLE = "SIMULATED_DEVICE_CARELESS_THREADS"
_HANG_SECONDS_MAX = 120

_aten = torch.ops.aten
_is_profiling = torch.autograd._profiler_enabled
_CPU_KERNEL = torch.DispatchKeySet(torch.DispatchKey.CPU)
#: These take indices from the host.
_INDEXING = (_aten.index, _aten._index_put_impl_, _aten.index_put_)
#: CUDA's kernel for the first avoids atomics only for some numbers of ids and rows.
_ATOMIC = {"embedding_dense_backward", "index_add", "index_reduce", "scatter_add", "scatter_reduce", "put", "bincount"}
#: These use atomics for ``mode="max"``. The number is the position of that argument.
_ATOMIC_FOR_MAXIMA = {"_embedding_bag_backward": 8, "_embedding_bag_dense_backward": 7}
_generator = torch.Generator()
#: The size of each live allocation by its address, and the largest sum since the last reset.
_allocated, _peak = {}, [0]
_collectives, _collectives_lock = collections.deque(), threading.RLock()
_collective_counts = collections.Counter()
#: Those of the process groups. The first is the default one's.
_stores = []


class _Hang:
    """That of the work which is queued now. `ended` is None while the device runs."""

    ended = from_next_collective = None


def hang(in_next_collective=False):
    """Stops the device at this point of its queue, or as if another rank missed the next collective.

    Returns the function that lets it continue.
    """

    def end():
        _Hang.ended = _Hang.from_next_collective = None
        ended.set()

    ended = threading.Event()
    setattr(_Hang, "from_next_collective" if in_next_collective else "ended", ended)
    return end


class _Checks:
    order = None


@contextlib.contextmanager
def checking_streams():
    """Gives the list of races. Autograd does not know these streams, so a backward pass uses the default one."""
    _Checks.order = order = Order()
    try:
        yield order.races
    finally:
        _Checks.order = None


def _access(name, read, written):
    if _Checks.order is not None:
        _Checks.order.launch(_current.stream, str(name), _addresses(read), _addresses(written))


def _addresses(tensors):
    return [one.untyped_storage().data_ptr() for one in tensors if not one.is_cpu and one.numel()]


def _record_stream(tensor, stream):
    if _Checks.order is not None:
        _Checks.order.record_stream(tensor.untyped_storage().data_ptr(), stream)


def _outlast(ended):
    if ended is not None and not ended.wait(_HANG_SECONDS_MAX):
        raise RuntimeError("the device hangs")


class Stream:
    """What the device has been given, and the host has not yet waited for."""

    def __init__(self, device=None):
        self.has_waited = False
        self._lock, self._queued = threading.RLock(), collections.deque()
        self.started = self.ended = 0

    def wait_stream(self, other):
        self.has_waited = other is _stream
        if _Checks.order is not None:
            _Checks.order.follow(self, _Checks.order.mark(other))

    def wait_event(self, event):
        self.has_waited |= event.stream is _stream
        if _Checks.order is not None:
            _Checks.order.follow(self, event.mark)

    def add(self, end):
        with self._lock:
            self._queued.append(end)
            self.started += 1

    def wait(self, position=None):
        if position is None:
            _outlast(_Hang.ended)
            _end_collectives()
            if _Checks.order is not None:
                _Checks.order.wait(_Checks.order.mark(self))
        with self._lock:
            traffic["waits"] += 1
            while self.ended < (self.started if position is None else position):
                self.ended += 1
                _of_device(self._queued.popleft())()


_stream = Stream()


class _Current(threading.local):
    stream = _stream
    has_device = False


_current = _Current()


def _use():
    """The script selects the device of the main thread, and PyTorch that of its threads for the backward pass."""
    thread = threading.current_thread()
    if _current.has_device or thread is threading.main_thread() or isinstance(thread, threading._DummyThread):
        return
    if CARELESS_VARIABLE in os.environ:
        with open(os.environ[CARELESS_VARIABLE], "a") as file:
            file.write(f"thread {thread.name} has not selected the device:\n{''.join(traceback.format_stack(limit=8))}")


def _select(*_):
    _current.has_device = True


class Event:
    stream, position, collectives, hang = _stream, 0, 0, None
    mark = types.MappingProxyType({})

    def record(self, stream=None):
        _require_index(stream and DEVICE)
        self.hang = _Hang.ended
        self.stream = stream or _current.stream
        self.position = self.stream.started
        self.collectives = _collective_counts["begun"]
        if _Checks.order is not None:
            self.mark = _Checks.order.mark(self.stream)

    def query(self):
        _use()
        return self.hang is None or self.hang.is_set()

    def synchronize(self):
        _use()
        _outlast(self.hang)
        _end_collectives(self.collectives)
        self.stream.wait(self.position)
        if _Checks.order is not None:
            _Checks.order.wait(self.mark)


class Module(backend_registration._DummyBackendModule):
    """``torch.simulated``, the counterpart of ``torch.cuda``."""

    Event, Stream = Event, Stream
    default_generators = (_generator,)

    is_current = True

    def current_device(self):
        return int(not self.is_current)

    def current_stream(self, device=None):
        _require_index(device)
        return _current.stream

    def set_stream(self, stream):
        _current.stream = stream

    @contextlib.contextmanager
    def stream(self, stream):
        before = _current.stream
        self.set_stream(stream)
        try:
            yield
        finally:
            self.set_stream(before)
            stream.has_waited = False

    def mem_get_info(self, device=None):
        return 16 << 30, 16 << 30

    def memory_allocated(self, device=None):
        return sum(_allocated.copy().values())

    def max_memory_allocated(self, device=None):
        return _peak[0]

    def reset_peak_memory_stats(self, device=None):
        _peak[0] = self.memory_allocated()

    def synchronize(self, device=None):
        _require_index(device)
        _stream.wait()

    set_device = _select

    @contextlib.contextmanager
    def device(self, device):
        before, _current.has_device = _current.has_device, True
        try:
            yield
        finally:
            _current.has_device = before

    def manual_seed_all(self, seed):
        _generator.manual_seed(seed)

    def get_rng_state(self, device=None):
        _require_index(device)
        return _generator.get_state()

    def set_rng_state(self, state, device=None):
        _require_index(device)
        _generator.set_state(state)

    def get_amp_supported_dtype(self):
        return [torch.float16, torch.bfloat16]


_module = Module()
backend_registration._setup_privateuseone_for_python_backend(NAME, _module)
DEVICE = torch.device(NAME, 0)


def _require_index(device):
    _use()
    if not _module.is_current and (device is None or str(device) == NAME):
        raise RuntimeError(f"this goes to the current device, which is not {DEVICE}")


@contextlib.contextmanager
def another_current_device():
    """As in a script that moves its model to ``cuda:1``, and never calls ``set_device``."""

    def to(tensor, *args, **kwargs):
        for one in (*args, *kwargs.values()):
            if isinstance(one, (str, torch.device)):
                _require_index(one)
        return original(tensor, *args, **kwargs)

    original, torch.Tensor.to, _module.is_current = torch.Tensor.to, to, False
    try:
        yield
    finally:
        torch.Tensor.to, _module.is_current = original, True


# Memory. A tensor of the device has a storage that only claims to be there.


def _share(source, target):
    """Gives `target` the memory and the geometry of `source`."""
    memory = source.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), target.device, memory.nbytes())
    storage.lender = memory
    setter = _aten.set_.source_Storage_storage_offset
    return setter.redispatch(_CPU_KERNEL, target, storage, source.storage_offset(), source.shape, source.stride())


def _on_cpu(tensor):
    return _share(tensor, _aten.empty([0], dtype=tensor.dtype, device="cpu")) if tensor.device == DEVICE else tensor


def _on_device(tensor):
    storage = tensor.untyped_storage()
    if storage.data_ptr() not in _allocated:
        _allocated[storage.data_ptr()] = storage.nbytes()
        weakref.finalize(storage, _free, storage.data_ptr()).atexit = False
        _peak[0] = max(_peak[0], _module.memory_allocated())
        if _Checks.order is not None:
            _Checks.order.allocate(storage.data_ptr(), _current.stream)
    return _share(tensor, torch._C._acc.create_empty_tensor((0,), tensor.dtype))


def _free(address):
    del _allocated[address]
    if _Checks.order is not None:
        _Checks.order.free(address)


def break_after_fork():
    """From now on, as with CUDA, a process cannot use the device if it was forked from one that has used it."""

    def refuse(_):
        raise RuntimeError("cannot re-initialize the device in a forked subprocess")

    os.register_at_fork(after_in_child=lambda: _peak[0] and globals().update(_on_device=refuse))


def _pinned(tensor):
    _use()
    tensor.untyped_storage().is_simulated_pinned = True
    weakref.finalize(tensor.untyped_storage(), _free_pinned, os.getpid()).atexit = False
    return tensor


def _free_pinned(owner):
    if os.getpid() != owner:
        os._exit(ABORTED)


def _pin_batch(batch, *device, pin=pinning.pin_memory):
    pinned = pin(batch, *device)
    return list(pinned) if type(pinned) is tuple else pinned


def _is_pinned(tensor, device=None):
    return getattr(tensor.untyped_storage(), "is_simulated_pinned", False)


def _bytes(tensor):
    storage = tensor.untyped_storage()
    return ctypes.string_at(storage.data_ptr(), storage.nbytes())


class _Work(threading.local):
    depth = 0
    seconds = 0.0


_work = _Work()


def device_seconds():
    """The calling thread's CPU time in the device's operators and copies, and in their simulation."""
    return _work.seconds


def _of_device(function):
    @functools.wraps(function)
    def timed(*args, **kwargs):
        start = time.thread_time()
        _work.depth += 1
        try:
            with torch.profiler.record_function(NAME) if _is_profiling() else contextlib.nullcontext():
                return function(*args, **kwargs)
        finally:
            _work.depth -= 1
            if not _work.depth:
                _work.seconds += time.thread_time() - start

    return timed


@_of_device
def _copy(source, target, non_blocking=False):
    _use()
    is_checked = _Checks.order is not None
    is_apart = not is_checked and _current.stream is not _stream and not _current.stream.has_waited
    kernels["copy"] += 1
    _access("copy", [source] if isinstance(source, torch.Tensor) else [], [target])
    if not is_apart:
        _end_collectives()
    if not isinstance(source, torch.Tensor):
        _on_cpu(target).fill_(source)
        return target
    values, memory = _on_cpu(source).detach(), _on_cpu(target).data
    if source.device != target.device and target.numel():
        traffic["down" if target.is_cpu else "up"] += 1
        volume["down" if target.is_cpu else "up"] += target.nbytes
        if not non_blocking or (target.is_cpu and not _is_pinned(target)):
            if not is_apart:
                _waited_stream().wait()
        elif target.is_cpu:
            stream = _current.stream
            if is_apart:
                raise RuntimeError("a second stream reads what the first may still be writing")
            stream.add(functools.partial(memory.copy_, values.clone() if is_checked or stream is _stream else values))
            # As bytes, this makes NaN of floats and -1 of integers.
            memory.fill_(255 if memory.dtype is torch.uint8 else torch.nan if memory.is_floating_point() else -1)
            return target
        elif _is_pinned(source):
            _stream.add(functools.partial(_require_bytes, source, _bytes(source)))
    memory.copy_(values)
    return target


def _waited_stream():
    return _stream if _Checks.order is None else _current.stream


def _require_bytes(source, expected):
    if _bytes(source) != expected:
        raise RuntimeError("pinned memory changed during a non-blocking copy")


def _to_copy(source, non_blocking=False, pin_memory=None, device=None, **options):
    target = torch.empty_like(source, device=device or source.device, **options)
    if non_blocking and target.is_cpu:
        _pinned(target)
    return _copy(source, target, non_blocking)


# Operators.


@contextlib.contextmanager
def _own_generator():
    hosts = torch.get_rng_state()
    torch.set_rng_state(_generator.get_state())
    try:
        yield
    finally:
        _generator.set_state(torch.get_rng_state())
        torch.set_rng_state(hosts)


@contextlib.contextmanager
def _one_thread():
    """CUDA's ``index_put`` adds in a fixed order, and the CPU's only on one thread."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before)


class Traits:
    def __init__(self, operator):
        arguments, tags, packet = operator._schema.arguments, {*operator.tags}, operator.overloadpacket
        self.needs_no_values = operator.is_view or packet in (_aten.set_, _aten.is_set_to)
        self.is_indexing = packet in _INDEXING
        self.waits = not self.is_indexing and tags & {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
        self.is_random = torch.Tag.nondeterministic_seeded in tags
        self.has_device = any(one.name == "device" for one in arguments)
        self.tensor_places = [at for at, one in enumerate(arguments) if str(one.type) == "Tensor"]
        self.name = packet.__name__.rstrip("_")
        self.only_allocates = self.name in ("empty", "empty_strided", "resize")
        self.written = [(at, one.name) for at, one in enumerate(arguments) if one.is_write]

    def is_atomic(self, args):
        return self.name in _ATOMIC or (self.name in _ATOMIC_FOR_MAXIMA and args[_ATOMIC_FOR_MAXIMA[self.name]] == 2)


_traits_of = functools.cache(Traits)


def _mapped(function, value):
    """Applies a function to the tensors and generators in nested arguments."""
    if isinstance(value, (torch.Tensor, torch.Generator)):
        return function(value)
    if type(value) in (list, tuple):
        return type(value)([_mapped(function, one) for one in value])
    return {key: _mapped(function, one) for key, one in value.items()} if type(value) is dict else value


@_of_device
def _operate(operator, *args, **kwargs):
    traits, pairs = _traits_of(operator), []
    if traits.needs_no_values:
        return operator.redispatch(_CPU_KERNEL, *args, **kwargs)
    _use()
    _end_collectives()

    def check(one):
        if isinstance(one, torch.Generator) or (one.is_cpu and one.dim()):
            raise RuntimeError(f"{operator} on {DEVICE} got a {type(one).__name__} of the CPU")

    def lend(tensor):
        host = _on_cpu(tensor)
        # Only a tensor that owns its memory can be resized.
        if operator.overloadpacket is _aten.resize_ or not tensor.numel():
            host = host.clone()
        pairs.append((host, tensor))
        return host

    def take_back(host):
        tensor = next((tensor for lent, tensor in pairs if lent is host), None)
        if tensor is None:
            return _on_device(host)
        return tensor if (host.data_ptr(), host.shape) == (tensor.data_ptr(), tensor.shape) else _share(host, tensor)

    _mapped(check, (args[0], args[2:]) if traits.is_indexing else (args, kwargs))
    if traits.waits:
        _waited_stream().wait()
    kernels[traits.name] += not traits.only_allocates
    if traits.is_atomic(args) and args[0].is_floating_point():
        unordered[traits.name] += 1
    given = (args, kwargs)
    args, kwargs = _mapped(lend, (args, kwargs))
    if traits.has_device:
        kwargs["device"] = torch.device("cpu")
    # The dispatcher has unwrapped the numbers among the tensors, so they need another overload.
    has_number = any(at < len(args) and not isinstance(args[at], torch.Tensor) for at in traits.tensor_places)
    with _own_generator() if traits.is_random else _one_thread() if traits.is_indexing else contextlib.nullcontext():
        result = (operator.overloadpacket if has_number else operator)(*args, **kwargs)
    result = _mapped(take_back, result)
    if _Checks.order is not None and not traits.only_allocates:
        changed = [given[0][at] if at < len(args) else given[1].get(name) for at, name in traits.written]
        _access(operator, _tensors_in(given), _tensors_in((changed, result)))
    return result


def _tensors_in(value):
    return [one for one in tree_flatten(value)[0] if isinstance(one, torch.Tensor)]


def _empty(*size, pin_memory=False, **options):
    tensor = _plain_empty(*size, **options)
    return _pinned(tensor) if pin_memory else tensor


def _moved_storage(storage, device=None):
    """``deepcopy`` and ``torch.load`` would need an allocator of the device."""
    whole = _aten.empty([0], dtype=torch.uint8, device=storage.device).set_(storage)
    return whole.to(device or storage.device, copy=True).untyped_storage()


# The default device applies to the functions that PyTorch has listed once.
_device._device_constructors()
_plain_empty, torch.empty = torch.empty, _empty
pinning.pin_memory = _pin_batch
torch.accelerator.set_device_index = _select
torch.Tensor.record_stream = _record_stream
torch.UntypedStorage.clone = _moved_storage
torch.serialization.register_package(
    0, lambda storage: None, lambda storage, place: _moved_storage(storage, DEVICE) if NAME in place else None
)
_fallbacks, _kernels = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
_fallbacks.fallback(_operate, "PrivateUse1")
_fallbacks.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
_kernels.impl("_copy_from", _copy, "PrivateUse1")
_kernels.impl("_to_copy", _to_copy, "PrivateUse1")
_kernels.impl("mse_loss", functools.partial(_operate, _aten.mse_loss.default), "PrivateUse1")
_kernels.impl("is_pinned", _is_pinned, "CPU")
_kernels.impl("_pin_memory", lambda tensor, device=None: _pinned(tensor.clone()), "CPU")
for _key in ("PrivateUse1", "AutogradPrivateUse1"):
    # ``Module.to()`` then keeps the parameter objects, as it does for CUDA.
    _kernels.impl("_has_compatible_shallow_copy_type", lambda one, other: one.layout == other.layout, _key)


# Collectives.


def _end_collectives(count=None):
    """Returns at once if the first `count` have ended."""
    if count is not None and _collective_counts["ended"] >= count:
        return
    with _collectives_lock:
        while _collectives:
            try:
                _collectives.popleft().wait()
            finally:
                _collective_counts["ended"] += 1


def is_awaited():
    """Whether another rank has begun a collective that this one has not. NCCL aborts it at the group's timeout."""
    begun = [_stores[0].add(f"begun/{rank}", 0) for rank in range(dist.get_world_size())]
    return max(begun) > begun[dist.get_rank()]


class Group(dist.ProcessGroup):
    _device_types = (DEVICE,)
    group_name = "0"

    def __init__(self, store, rank, size, timeout):
        super().__init__(rank, size)
        self._transport = dist.ProcessGroupGloo(store, rank, size, timeout)
        self._store = store
        self._queued = 0
        self._pre_hooks = {}
        _stores.append(store)

    def register_pre_hook(self, hook_id, hook):
        """PyTorch calls its own only from the methods that this class replaces."""
        self._pre_hooks[hook_id] = hook

    def unregister_pre_hook(self, hook_id):
        del self._pre_hooks[hook_id]

    def getBackendName(self):
        return BACKEND

    def _get_backend(self, device):
        return types.SimpleNamespace(_get_sequence_number_for_group=lambda: self._queued)

    def _run(self, name, *args, **kwargs):
        tensors = _tensors_in(args)
        if any(one.is_cpu for one in tensors):
            raise RuntimeError(f"{name} of {BACKEND} got a tensor of the CPU")
        _use()
        for hook in list(self._pre_hooks.values()):
            hook(None)
        self._queued += 1
        _Hang.ended = _Hang.ended or _Hang.from_next_collective
        with _collectives_lock:
            _end_collectives()
            self._store.add(f"begun/{self.rank()}", 1)
            _collectives.append(getattr(self._transport, name)(*_mapped(_on_cpu, args), *kwargs.values()))
            _collective_counts["begun"] += 1
            if name == "barrier":
                _end_collectives()
        future = torch.futures.Future()
        future.set_result(tensors)
        return torch._C._distributed_c10d._create_work_from_future(future)

    allgather = functools.partialmethod(_run, "allgather")
    allreduce = functools.partialmethod(_run, "allreduce")
    barrier = functools.partialmethod(_run, "barrier")
    broadcast = functools.partialmethod(_run, "broadcast")
    alltoall_base = all_to_all_single = functools.partialmethod(_run, "alltoall_base")


dist.Backend.register_backend(BACKEND, Group, devices=[NAME])
