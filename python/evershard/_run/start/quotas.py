"""Predicts whether a namespace's quotas have room for the run that ``fresh=True`` puts in place of another."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Mapping
from typing import Any

from evershard import ctl
from evershard._run.stored.membership import Membership
from evershard.errors import EvershardError, TooLarge, Unavailable

#: The two notes that a new run writes to its state table.
_NOTES_BYTES = 2 * 4 * 4096


def require_room(job: Membership, shapes: Mapping[str, tuple[int, int]], rule: Any, dtype: str) -> None:
    """`shapes` has the initial rows and the dim of each new table."""
    cluster = job.cluster
    try:
        listed = ctl.run(cluster, "namespace", "list")["namespaces"]
    except Unavailable:
        raise
    except EvershardError as error:
        # A run needs neither that program nor a cluster that has namespaces.
        print(f"run {job.name!r} starts afresh without a check of its quotas: {error}", file=sys.stderr, flush=True)
        return
    names, existing = {*shapes, job.table.name}, set(cluster.tables())
    for used in (one for one in listed if one["name"] == cluster.namespace):
        needed = {"tables": used["tables"] + len(names - existing), "jobs": used["jobs"] + (not job.found)}
        if used["quota"]["bytes"]:
            old = (ctl.run(cluster, "table", "show", "--", name) for name in names & existing)
            freed = sum(_bytes(one["rows"] or 0, one["dim"], one.get("dtype", "f32"), one["optimizer"]) for one in old)
            shown = {"kind": type(rule).__name__, **dataclasses.asdict(rule)}
            added = sum(_bytes(rows, dim, dtype, shown) for rows, dim in shapes.values())
            needed["bytes"] = max(used["bytes"] - freed, 0) + added + _NOTES_BYTES
        for unit, count in needed.items():
            if 0 < (limit := used["quota"][unit]) < count:
                raise TooLarge(
                    f"fresh=True has left run {job.name!r} unchanged, because namespace {cluster.namespace} would "
                    f"exceed its quota of {limit} {unit}, with {count}: remove some, or raise it with "
                    "`evershardctl namespace set-quota`"
                )


def _bytes(rows: int, dim: int, dtype: str, rule: Mapping[str, Any] | None) -> int:
    """Of weights and optimizer state, as the servers count them."""
    rule = rule or {"kind": "sgd"}
    kind = rule["kind"].lower().replace("_", "")
    slots = {"sgd": 0, "momentum": 0, "adagrad": 1, "rmsprop": 1}.get(kind, 2)
    slots += bool(rule.get("momentum")) + bool(rule.get("centered"))
    state = 1 if rule.get("rowwise") or kind == "rowwiseadagrad" else slots * dim
    return 4 * rows * ((dim if dtype == "f32" else (dim + 1) // 2) + state)
