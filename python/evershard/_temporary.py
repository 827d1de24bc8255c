"""The temporary clusters of this process and its ancestors."""

from __future__ import annotations

import os

#: Has their ids. A server refuses the usual prefix.
_VARIABLE = "_EST_TEMPORARY_CLUSTERS"


def add_temporary(cluster_id: str) -> None:
    os.environ[_VARIABLE] = f"{os.environ.get(_VARIABLE, '')} {cluster_id}"


def remove_temporary(cluster_id: str) -> None:
    os.environ[_VARIABLE] = " ".join(one for one in os.environ.get(_VARIABLE, "").split() if one != cluster_id)


def is_temporary(cluster_id: str) -> bool:
    """Whether this process or an ancestor has started the cluster without a directory, so it ends with this host."""
    return cluster_id in os.environ.get(_VARIABLE, "").split()
