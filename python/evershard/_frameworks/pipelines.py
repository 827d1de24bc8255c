"""`pipeline_trainer`: a pipeline for trainers that own the loop, and that fetch batches before their steps."""

from __future__ import annotations

import collections
import contextlib
import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any

from torch import nn

from evershard._frameworks.lightning.private import train_iterators
from evershard._torch.compat.preview import NoPreview, is_inert, preview
from evershard._torch.compat.private import tree_unflatten
from evershard._torch.data import Settings, Steps, warn_of_refusal


def pipeline_trainer(
    model: nn.Module, trainer: Any, *, inputs: Callable[[Any], Any] | None = None, staleness: int = 0
) -> None:
    """Makes a Lightning or transformers ``Trainer`` overlap pulls and pushes as `pipeline` does.

    The trainer keeps its own loader. Call this once, before training. The other arguments are those of `pipeline`.

    With Lightning, the loader needs a preview or no length, and ``ddp_spawn`` does not work. With transformers, an
    ``IterableDataset`` on several ranks needs ``dispatch_batches=False``.

    Raises:
        TypeError: `trainer` is neither of these.
        ValueError: it has a pipeline already, or as in `pipeline`.
    """
    if hasattr(trainer, "_evershard_pipeline"):
        raise ValueError("this trainer has a pipeline already: call pipeline_trainer() once")
    hooks = _Hooks(Settings(model, inputs, staleness))
    for name, attach in _FRAMEWORKS.items():
        if name in sys.modules and isinstance(trainer, sys.modules[name].Trainer):
            attach(hooks, trainer, sys.modules[name])
            trainer._evershard_pipeline = True
            return
    raise TypeError(
        f"pipeline_trainer() needs a Trainer of Lightning or transformers, not a {type(trainer).__name__}: "
        "in a loop of your own, use est.pipeline(model, loader)"
    )


class _Hooks:
    def __init__(self, settings: Settings):
        self.steps, self._has_warned = Steps(settings), False

    def preview(self, iterator: Iterator[Any]) -> list[Any]:
        try:
            return self.steps.preview(lambda: preview(iterator))
        except NoPreview as error:
            if not self._has_warned:
                self._has_warned = True
                warn_of_refusal(f"{error}. Give the trainer a DataLoader with workers, which each rank reads itself")
            return []

    def before_fetch(self, iterators: list[Iterator[Any]]) -> None:
        if not all(map(is_inert, iterators)):
            self.steps.wait()


def _attach_to_lightning(hooks: _Hooks, trainer: Any, lightning: Any) -> None:
    def upcoming(trainer: Any) -> list[Any]:
        fetcher = trainer.fit_loop._data_fetcher
        # Lightning fetches one batch early if the loader has no length.
        if fetcher.length is None or fetcher.done:
            return [batch for batch, *_ in getattr(fetcher, "batches", [])[:1]]
        previews = zip(*map(hooks.preview, train_iterators(trainer)))
        return [tree_unflatten(list(parts), fetcher.combined_loader._spec) for parts in previews]

    class EvershardPipeline(lightning.Callback):
        def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
            # The hook's own batch has been through the transfer hooks, and `inputs` expects the loader's.
            hooks.steps.begin([], lambda: upcoming(trainer))

        def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
            hooks.before_fetch(train_iterators(trainer))

        def finish(self, *_: Any) -> None:
            hooks.steps.finish()

        on_validation_start = on_train_epoch_end = on_train_end = finish

        def on_exception(self, *_: Any) -> None:
            hooks.steps.stop()

    trainer.callbacks.insert(0, EvershardPipeline())


def _attach_to_transformers(hooks: _Hooks, trainer: Any, _: Any) -> None:
    #: The batches of one optimizer step that have not run yet, and the preview of the next.
    waiting: collections.deque[Any] = collections.deque()

    def around(name: str) -> Callable[[Callable[..., Any]], None]:
        method = getattr(trainer, name)
        return lambda wrapper: setattr(trainer, name, functools.wraps(method)(functools.partial(wrapper, method)))

    @around("get_batch_samples")
    def fetch(method: Any, epoch_iterator: Iterator[Any], *args: Any, **kwargs: Any) -> Any:
        hooks.before_fetch([epoch_iterator])
        fetched = method(epoch_iterator, *args, **kwargs)
        waiting.clear()
        waiting.extend([*fetched[0], *hooks.preview(epoch_iterator)])
        return fetched

    @around("training_step")
    def step(method: Any, *args: Any, **kwargs: Any) -> Any:
        batch = [waiting.popleft()] if waiting else []
        hooks.steps.begin(batch, lambda: [waiting[0]] if waiting else [])
        return method(*args, **kwargs)

    @around("evaluate")
    def evaluate(method: Any, *args: Any, **kwargs: Any) -> Any:
        hooks.steps.finish()
        return method(*args, **kwargs)

    @around("train")
    def train(method: Any, *args: Any, **kwargs: Any) -> Any:
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(waiting.clear)
            cleanup.callback(hooks.steps.stop)
            result = method(*args, **kwargs)
            hooks.steps.finish()
        return result


_FRAMEWORKS = {
    "lightning.pytorch": _attach_to_lightning,
    "pytorch_lightning": _attach_to_lightning,
    "transformers.trainer": _attach_to_transformers,
}
