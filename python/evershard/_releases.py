"""Releases, channels and forgotten ids, through ``evershardctl``. `Cluster` documents the calls."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterable, Mapping
from typing import SupportsFloat, TypedDict, cast

import numpy as np
from numpy.typing import NDArray

from evershard import ctl
from evershard.errors import InvalidArgument


class Release(TypedDict):
    name: str
    run: str
    step: int
    checkpoint: str
    released_ms: int
    metrics: dict[str, float]
    channels: list[str]


class _Channel(TypedDict):
    name: str
    release: str
    run: str


class Forgotten(TypedDict):
    ids: int
    tables: list[str]
    targets: list[str]


class Remainder(TypedDict):
    place: str
    until: str


class Erasure(TypedDict):
    rewritten: list[str]
    bytes_deleted: int
    complete: bool
    remaining: list[Remainder]


def create(
    cluster: object, url: str, name: str, run: str, checkpoint: str, metrics: Mapping[str, SupportsFloat]
) -> Release:
    options = [f"--from={url}", f"--run={run}", f"--checkpoint={checkpoint}"]
    options += [f"--metric={key}={float(value)!r}" for key, value in metrics.items()]
    return cast(Release, ctl.run(cluster, "release", "create", *options, "--", name)["releases"][0])


def releases(cluster: object, url: str) -> list[Release]:
    return list(ctl.run(cluster, "release", "list", f"--from={url}")["releases"])


def set_channel(cluster: object, url: str, name: str, release: str | None, expect: str | None) -> None:
    options = [f"--from={url}", *([] if expect is None else [f"--expect={expect}"])]
    if release is not None:
        ctl.run(cluster, "channel", "set", *options, "--", name, release)
    elif expect is None:
        raise InvalidArgument(f"to remove channel {name!r}, pass its present release as expect=")
    else:
        ctl.run(cluster, "channel", "remove", *options, "--", name)


def channels(url: str, namespace: str) -> dict[str, str]:
    return {channel["name"]: channel["release"] for channel in _channels(url, namespace)}


def release_of(url: str, namespace: str, name: str, run: str) -> str:
    found = {channel["name"]: channel for channel in _channels(url, namespace)}
    if name not in found:
        raise InvalidArgument(f"{url} has no channel {name!r}; it has: {', '.join(found) or 'none'}")
    if found[name]["run"] != run:
        raise InvalidArgument(f"channel {name!r} serves run {found[name]['run']!r}, not {run!r}")
    return found[name]["release"]


def _channels(url: str, namespace: str) -> list[_Channel]:
    """It needs no cluster."""
    words = [f"--namespace={namespace}", "--output=json", "channel", "list", f"--from={url}"]
    try:
        with ctl.reading(words, "", ctl.TIMEOUT_SECONDS) as output:
            listed = json.loads(b"".join(iter(output.line, bytearray())))
    except ctl.Failed as failed:
        raise failed.error from None
    return list(listed["channels"])


def forget(cluster: object, table: str, ids: NDArray[np.uint64], urls: Iterable[str]) -> Forgotten:
    if not ids.size:
        return {"ids": 0, "tables": [], "targets": []}
    with tempfile.NamedTemporaryFile("w", encoding="ascii") as file:
        file.write("\n".join(map(str, ids.ravel().tolist())))
        file.flush()
        options = [f"--ids-from={file.name}", *(f"--url={url}" for url in urls), "--yes"]
        done = ctl.run(cluster, "table", "forget", *options, "--", table)
    return {"ids": done["ids"], "tables": done["tables"], "targets": done["targets"]}


def erase(cluster: object, url: str) -> Erasure:
    return cast(Erasure, ctl.run(cluster, "checkpoint", "erase", f"--from={url}"))
