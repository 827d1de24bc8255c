"""`load`: the whole model of a run, for an evaluator or a server."""

from __future__ import annotations

import os
from typing import TypeVar

import torch
from torch import nn

from evershard import _releases
from evershard._run.stored import checkpoint_model, description, layers, saved
from evershard._step import residents
from evershard._torch.layers import DenseParameters, find_members, layers_of
from evershard._torch.model import open_for_reading
from evershard.cluster import Cluster

M = TypeVar("M", bound=nn.Module)


def load(
    cluster: Cluster | str,
    name: str,
    model: M,
    *,
    checkpoint: str | None = None,
    channel: str | None = None,
    namespace: str | None = None,
    consistency: str = "leader",
    max_staleness_ms: int | None = None,
    timeout: float = 120.0,
) -> M:
    """Gives `model` the weights of a `Run`, in place, and returns it in eval mode.

    Its tables are live and read-only. Its other layers are a copy, of the last commit before this call or a later one.
    Call it again to refresh them. It needs only a read token, and neither joins nor pauses the job.

    With a URL and a `checkpoint`, it needs no running cluster, and `model` becomes a plain PyTorch model, as from
    `materialize`. It has all rows of the checkpoint, which pass through ``TMPDIR``. Nothing is written to the URL.

    Args:
        cluster: or the URL of a checkpoint target.
        model: built like the trained one. Its embeddings may be on the meta device.
        checkpoint, namespace: its name, and the run's namespace. That defaults to ``$EVERSHARD_NAMESPACE``, or else
            ``"default"``.
        channel: in place of `checkpoint`, the release to which this channel points now.
        consistency, max_staleness_ms: of the lookups, as for `convert`. Tables that are open already keep theirs.
        timeout: seconds to wait for a running trainer's upload, before it raises ``DeadlineExceeded``.

    Raises:
        UnknownJob: there is no such run.
        LocalStateLost: the run has committed nothing, or was killed before it could upload its layers.
        ValueError: the model differs from the run's.
    """
    if not isinstance(model, nn.Module):
        raise TypeError(f"load() takes a module, not a {type(model).__name__}")
    if checkpoint is not None and channel is not None:
        raise TypeError("load() takes checkpoint= or channel=, not both")
    source = namespace or os.environ.get("EVERSHARD_NAMESPACE") or "default"
    if isinstance(cluster, str) and channel is not None:
        checkpoint = _releases.release_of(cluster, source, channel, name)
    if isinstance(cluster, str) and checkpoint is not None:
        checkpoint_model.fill(model, cluster, checkpoint, source, name)
        return model.eval()
    if isinstance(cluster, (str, os.PathLike)) or (checkpoint, channel, namespace) != (None, None, None):
        raise TypeError("load() takes either a cluster, or a URL such as 'file:///ckpt' with checkpoint= or channel=")
    if any(member.table_optimizer is not None for member in find_members(model)):
        raise ValueError("load() would make a model that has an Optimizer read-only: pass a new one")
    residents.commit(cluster, None, "load()")
    stored = saved.fetch_layers(cluster, name, timeout, own=list(model.parameters()))
    layout = description.read(cluster, name, model, stored)
    open_for_reading(model, cluster, layout["embeddings"], (consistency, max_staleness_ms))
    modules = {layers.plain_key(path): module for path, module in model.named_modules()}
    for path, prefix in layout["dense"].items():
        if path in modules and not any(layer.dense.name == prefix for layer in layers_of(modules[path])):
            for key, parameter in modules[path].named_parameters():
                parameter.requires_grad_(layers.key_of(path, key) in layout["tensors"])
            DenseParameters(modules[path], cluster, prefix)
    own = layers.state_of(model)
    layers.require_fit(layers.shapes_of(own), layers.shapes_of(stored), f"run {name!r}")
    if any(isinstance(one, torch.Tensor) and one.is_meta for one in own.values()):
        raise ValueError("load() cannot fill layers on the meta device: build only the embeddings there")
    layers.put(model, stored)
    for member in find_members(model):
        member.is_read_only = True
        for _, handle in member.cluster_weights():
            handle.requires_grad_(False)
    return model.eval()
