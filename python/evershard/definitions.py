"""The update rules, initial values and row rules of a table, as arguments of :meth:`evershard.Cluster.create_table`.

The optimizers run on the servers (docs/guide/optimizers.md). Their arguments are those of ``torch.optim``.
``betas=`` sets ``beta1`` and ``beta2``. ``clip_value`` limits each element of a gradient and ``clip_norm`` the norm of
each row; 0 turns a limit off. ``schedule`` scales the learning rate.

Under a PyTorch scheduler, each step carries its rate. The table's definition gets that rate when the program uses the
cluster for more than reading rows, at a checkpoint, at the end of a loop, when the rate exceeds it by a quarter, and at
least every 1,000 steps. A rate that another program sets has no effect until the scheduled one has been constant for
100 steps.

As in PyTorch, a gradient whose square overflows freezes that weight under Adagrad, RMSprop and Adam. Clipping prevents
this. Unlike in PyTorch, centered RMSprop clamps a negative variance to 0 instead of producing NaN.

A hot row can get billions of updates, so the servers depart from plain float32 where it would fail. The results stay
deterministic.

- From a row's 2^20th update, the sums of squares of Adagrad and FTRL round stochastically. They would otherwise stop
  growing.
- Subnormal moments become 0, unless ``eps`` is below 1e-16, and so do weights below 1e-30 under weight decay. They
  would otherwise slow each update several times.
- A row's update count wraps from 2^32 - 1 to 2^31, because it seeds the rounding of 16-bit weights. Its frequency for
  ``max_rows`` saturates instead.

An initial value depends only on the seed, the id and the column, so tables with one seed start out equal.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from numbers import Integral
from typing import Any, Optional, Sequence, Tuple, TypeVar, Union

from evershard._sandbox import sandbox
from evershard.errors import InvalidArgument
from evershard.schedules import Schedule

__all__ = [
    "FTRL",
    "SGD",
    "Adagrad",
    "Adam",
    "AdamW",
    "SparseAdam",
    "Admission",
    "Constant",
    "Eviction",
    "Glorot",
    "Initializer",
    "Normal",
    "Optimizer",
    "RMSprop",
    "TruncatedNormal",
    "Uniform",
    "Zeros",
]


_Rule = TypeVar("_Rule", bound=type)


def _takes_betas(rule: _Rule) -> _Rule:
    """Adds PyTorch's keyword to the constructor. It is no field, because clusters store hashes of a rule's text."""
    original = vars(rule)["__init__"]
    signature = inspect.signature(original)

    @functools.wraps(original)
    def construct(self: Any, *args: Any, betas: Optional[Sequence[float]] = None, **options: Any) -> None:
        if betas is not None:
            if len(args) > 1 or options.keys() & {"beta1", "beta2"}:
                raise TypeError(f"{rule.__name__}() takes either betas=, or beta1= and beta2=")
            if not hasattr(betas, "__len__") or len(betas) != 2:
                raise InvalidArgument(f"betas must be two numbers, such as (0.9, 0.999), not {betas!r}")
            options["beta1"], options["beta2"] = map(float, betas)
        original(self, *args, **options)

    keyword = inspect.signature(construct, follow_wrapped=False).parameters["betas"]
    vars(construct)["__signature__"] = signature.replace(parameters=[*signature.parameters.values(), keyword])
    setattr(rule, "__init__", construct)
    return rule


@dataclasses.dataclass(frozen=True)
class SGD:
    """Stochastic gradient descent: ``w -= lr * g``, as ``torch.optim.SGD``, with its momentum if given."""

    lr: float = 0.01
    weight_decay: float = 0.0
    momentum: float = 0.0
    dampening: float = 0.0
    nesterov: bool = False
    clip_value: float = 0.0
    clip_norm: float = 0.0
    schedule: Optional[Schedule] = None


@dataclasses.dataclass(frozen=True)
class Adagrad:
    """Adagrad (Duchi et al. 2011), as ``torch.optim.Adagrad`` with ``lr_decay=0``.

    ``rowwise=True`` keeps one accumulator per row, of mean squares, instead of one per weight.
    ``initial_accumulator`` is the initial sum of squares.
    """

    lr: float = 0.01
    eps: float = 1e-10
    initial_accumulator: float = 0.0
    weight_decay: float = 0.0
    rowwise: bool = False
    clip_value: float = 0.0
    clip_norm: float = 0.0
    schedule: Optional[Schedule] = None


@_takes_betas
@dataclasses.dataclass(frozen=True)
class Adam:
    """Adam (Kingma and Ba 2015), lazy: each row counts its own steps for the bias correction.

    ``betas=(beta1, beta2)`` also works, here and in :class:`AdamW` and :class:`SparseAdam`.
    """

    lr: float = 0.001
    beta1: float = 0.9
    beta2: float = 0.999
    eps: float = 1e-8
    weight_decay: float = 0.0
    clip_value: float = 0.0
    clip_norm: float = 0.0
    schedule: Optional[Schedule] = None


@_takes_betas
@dataclasses.dataclass(frozen=True)
class SparseAdam:
    """``torch.optim.SparseAdam``. An ``evershard.torch.Optimizer`` counts each table's steps, as PyTorch does.

    The job's clock stands for that count with several independent workers, for direct pushes, and in a job that
    continues without the optimizer's state. Outside a job, Rust and gRPC clients set the push's ``clock``.
    """

    lr: float = 0.001
    beta1: float = 0.9
    beta2: float = 0.999
    eps: float = 1e-8
    clip_value: float = 0.0
    clip_norm: float = 0.0
    schedule: Optional[Schedule] = None


@_takes_betas
@dataclasses.dataclass(frozen=True)
class AdamW:
    """Adam with decoupled weight decay (Loshchilov and Hutter 2019), lazy like :class:`Adam`."""

    lr: float = 0.001
    beta1: float = 0.9
    beta2: float = 0.999
    eps: float = 1e-8
    weight_decay: float = 0.01
    clip_value: float = 0.0
    clip_norm: float = 0.0
    schedule: Optional[Schedule] = None


@dataclasses.dataclass(frozen=True)
class RMSprop:
    """RMSprop, as ``torch.optim.RMSprop``; lazy: a row's means decay only when it is pushed."""

    lr: float = 0.01
    alpha: float = 0.99
    eps: float = 1e-8
    momentum: float = 0.0
    centered: bool = False
    weight_decay: float = 0.0
    clip_value: float = 0.0
    clip_norm: float = 0.0
    schedule: Optional[Schedule] = None


@dataclasses.dataclass(frozen=True)
class FTRL:
    """FTRL-proximal (McMahan et al. 2013). Weights start best from zeros.

    ``lr`` is the paper's alpha and ``beta`` its smoothing term. ``l1`` and ``l2`` are the regularization strengths.

    Each gradient ``g`` updates a weight ``w`` as follows::

        z += g - w * (sqrt(n + g * g) - sqrt(n)) / lr
        n += g * g
        w = 0 if abs(z) <= l1 else (sign(z) * l1 - z) / ((beta + sqrt(n)) / lr + l2)
    """

    lr: float = 0.1
    beta: float = 1.0
    l1: float = 0.0
    l2: float = 0.0
    clip_value: float = 0.0
    clip_norm: float = 0.0
    schedule: Optional[Schedule] = None


class UnsetSeed(int):
    """The default seed of an initializer. It reads as 0, and each table replaces it by a hash of its name."""


@dataclasses.dataclass(frozen=True)
class Zeros:
    """Rows never pushed read as zeros."""


@dataclasses.dataclass(frozen=True)
class Uniform:
    """Rows never pushed are uniform over ``[low, high)``: a pure function of (seed, id, column)."""

    low: float = -0.05
    high: float = 0.05
    seed: int = UnsetSeed()


@dataclasses.dataclass(frozen=True)
class Normal:
    """Rows never pushed are normal: a pure function of (seed, id, column)."""

    mean: float = 0.0
    std: float = 0.01
    seed: int = UnsetSeed()


@dataclasses.dataclass(frozen=True)
class Constant:
    """Rows never pushed read as ``value`` throughout."""

    value: float = 0.0


@dataclasses.dataclass(frozen=True)
class TruncatedNormal:
    """Normal, limited to ``mean + std * [low, high]``. The range must include 0, and be at least 1 wide."""

    mean: float = 0.0
    std: float = 0.01
    low: float = -2.0
    high: float = 2.0
    seed: int = UnsetSeed()


@dataclasses.dataclass(frozen=True)
class Glorot:
    """Glorot and Bengio 2010 (Xavier): ``fan_in`` is how many rows are expected, ``fan_out`` the dim when 0.

    A tensor takes both from its shape when they are 0, as ``torch.nn.init.xavier_uniform_`` does.
    The values are uniform unless ``normal``, and multiplied by ``gain``.
    """

    fan_in: int = 0
    fan_out: int = 0
    gain: float = 1.0
    normal: bool = False
    seed: int = UnsetSeed()


@dataclasses.dataclass(frozen=True)
class Admission:
    """When a gradient creates a row. Until then, the id reads as one that was never pushed. Both rules must admit
    it.

    A PyTorch module counts the lookups whose gradients it pushes, over all passes and ranks, at a client cost per
    repeat. A table that is opened by name always pays that cost, because the client does not know its rules. To avoid
    it, open the table with ``create_table`` or ``optimizer=``.

    The counts of unadmitted ids never decay. Only ``expire_seconds``, ``steps_to_live`` or ``max_rows`` removes them.

    Args:
        filter_freq: admits an id at its n-th occurrence, counting repeats within a push. That push trains the row.
        admit_probability: admits this share of all ids, by a hash of ``seed`` and the id. 0 and 1 admit all.
    """

    filter_freq: int = 0
    admit_probability: float = 0.0
    seed: int = 0


@dataclasses.dataclass(frozen=True)
class Eviction:
    """When the servers delete a row. One rule is enough, and 0 turns a rule off.

    Leaders scan every ``eviction_interval_ms``, at up to a million rows per second, and spare rows that change
    meanwhile. ``max_rows`` evicts nothing from a shard within its share. Like ``expire_seconds``, it records the time
    of each write, so ``checkpoint diff`` finds two equal runs different.

    The steps are those of the table's fastest worker, and a later job continues from them. Pushes outside a job do not
    advance them.

    Time without a leader, and between a checkpoint and its restore, does not count. A restore that merges shards
    continues from their lowest time and step, which can only delay evictions.

    Args:
        expire_seconds: the row has not changed for this long.
        steps_to_live: it has not changed for this many steps of the table, which follow the clocks of its pushes.
        min_l2: the norm of its weights is below this.
        max_rows: the table has more rows than this, and the row is among the least frequent.
        half_life_steps: with ``max_rows``, halves the frequencies this often, so that new ids can replace old ones.
    """

    expire_seconds: int = 0
    steps_to_live: int = 0
    min_l2: float = 0.0
    max_rows: int = 0
    half_life_steps: int = 0

    def __repr__(self) -> str:
        # Clusters store hashes of this text, so it must not change for the rules of earlier releases.
        fields = {name: value for name, value in vars(self).items() if value or name != "half_life_steps"}
        return f"{type(self).__qualname__}({', '.join(f'{name}={value!r}' for name, value in fields.items())})"


@dataclasses.dataclass(frozen=True)
class CheckpointEvery:
    """A job's checkpoint schedule, for ``checkpoints=``. The servers run it while the job trains.

    Args:
        url: a directory or bucket, as every server sees it.
        seconds, steps: the interval in time, and in ticks of the job's clock. 0 turns one off.
        keep_last: how many of this schedule's newest checkpoints to keep. Without any rule, it keeps all.
        keep_hourly, keep_daily: also keeps the newest checkpoint of each of so many hours, and days in UTC.
        prune_archive: also deletes the archived log that no checkpoint at any of the cluster's targets needs. It
            requires one of those rules.
    """

    url: str
    seconds: float = 0.0
    steps: int = 0
    keep_last: int = 0
    keep_hourly: int = 0
    keep_daily: int = 0
    prune_archive: bool = False

    def __post_init__(self) -> None:
        for name, count in (("keep_hourly", self.keep_hourly), ("keep_daily", self.keep_daily)):
            if isinstance(count, bool) or not isinstance(count, Integral) or not 0 <= count < 1 << 32:
                raise InvalidArgument(f"{name} must be a whole number from 0 to {(1 << 32) - 1}, not {count!r}")
        if not isinstance(self.prune_archive, bool):
            raise InvalidArgument(f"prune_archive must be True or False, not {self.prune_archive!r}")
        if self.prune_archive and not (self.keep_last or self.keep_hourly or self.keep_daily):
            raise InvalidArgument("prune_archive needs a rule: pass keep_last=, keep_hourly= or keep_daily=")

    def numbers(self) -> Tuple[str, int, int, int]:
        """As the native module takes them."""
        return sandbox.target(str(self.url)), round(self.seconds * 1000), self.steps, self.keep_last


#: The type of any update rule.
Optimizer = Union[SGD, Adagrad, Adam, AdamW, SparseAdam, RMSprop, FTRL]
#: The type of any initializer.
Initializer = Union[Zeros, Constant, Uniform, Normal, TruncatedNormal, Glorot]
