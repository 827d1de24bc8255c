"""Compares two versions of a model. ``evershardctl checkpoint diff`` does the work."""

from __future__ import annotations

import contextlib
import json
import os
import tempfile
from collections.abc import Sequence
from numbers import Integral
from pathlib import Path
from typing import TypedDict

from evershard import ctl
from evershard._sandbox import sandbox
from evershard._step import residents
from evershard.cluster import Cluster
from evershard.errors import InvalidArgument
from evershard.local import LocalCluster

_LIVE = "@live"


class _Fields(TypedDict):
    equal: bool
    findings: list[dict[str, object]]
    tables: list[dict[str, object]]
    layers: list[dict[str, object]]


class Report:
    """What :func:`compare` has found. Printing it gives the tables of ``evershardctl checkpoint diff``.

    Attributes:
        equal: whether the versions are the same, bit for bit.
        findings: what is unusual, the most serious first, each as ``{"kind", "name", "run", "text"}``.
        tables, layers: a dict for each, with the fields that docs/guide/reports.md lists.
    """

    def __init__(self, fields: _Fields, text: str, page: str):
        self.equal = fields["equal"]
        self.findings = fields["findings"]
        self.tables = fields["tables"]
        self.layers = fields["layers"]
        self._whole = fields
        self._text = text
        self._page = page

    def __str__(self) -> str:
        return self._text

    def __repr__(self) -> str:
        return f"<Report on {len(self.tables)} tables and {len(self.layers)} layers, {len(self.findings)} findings>"

    def to_json(self) -> str:
        """The whole report, as ``--output json`` prints it."""
        return json.dumps(self._whole, indent=2)

    def write_html(self, path: str | os.PathLike[str]) -> None:
        """Writes the report as one page with plots, which needs no other file and no network."""
        Path(path).write_text(self._page, encoding="utf-8")


def compare(
    a: str | Cluster,
    b: str | Cluster,
    url: str | None = None,
    *,
    run: str | None = None,
    run_b: str | None = None,
    tables: Sequence[str] = (),
    top: int = 10,
    url_b: str | None = None,
    namespace: str | None = None,
    namespace_b: str | None = None,
) -> Report:
    """Reports how two versions of a model differ, for each table and each dense layer.

    Rows are matched by id, also across rewinds, promotions, forks and wider tables. Memory does not grow with the
    tables. It runs ``evershardctl checkpoint diff``, so this process needs access to `url`.

    Args:
        a, b: the name of a checkpoint or release, or a cluster for its present state. The servers write a temporary
            checkpoint of that state under `url`, as for :meth:`Cluster.checkpoint`.
        url: the directory or bucket. It may be left out if both versions are a :func:`local` cluster.
        run: includes only this run's tables and layers. If a version is a release, the default is its run.
        run_b: the run of the second version, such as a fork of `run`.
        tables: includes only these tables, and no layers.
        top: the length of each list of ids, such as the rows that moved most.
        url_b: where the second version is, by default at `url`.
        namespace: that of a checkpoint `a`. By default that of a given cluster, or as for :func:`connect`.
        namespace_b: that of a checkpoint `b`, by default the same as for `a`.

    Raises:
        InvalidArgument: the arguments do not fit together.
        EvershardError: there is no such checkpoint, run or table, or a file is corrupt.

    Example::

        report = es.compare("day-1", "day-2", "file:///ckpt", run="ranker")
        print(report)
        report.write_html("day-2.html")
    """
    versions = [_word_for(version) for version in (a, b)]
    clusters = [version for version in (a, b) if isinstance(version, Cluster)]
    _check(clusters, run, run_b, tables, top)
    if isinstance(a, Cluster):
        namespace = a.namespace
    if isinstance(b, Cluster):
        namespace_b = b.namespace
        namespace = namespace or b.namespace
    if url is None:
        if not (isinstance(a, LocalCluster) and isinstance(b, Cluster)):
            raise InvalidArgument("compare() needs url=, the directory or bucket for the checkpoints")
        url = a.dir.as_uri()
    with tempfile.TemporaryDirectory(prefix="evershard-") as folder:
        text = Path(folder, "report.txt")
        page = Path(folder, "report.html")
        values = {
            "from": url,
            "from-b": None if url_b is None else sandbox.target(str(url_b)),
            "namespace": namespace,
            "namespace-b": namespace_b,
            "run": run,
            "run-b": run_b,
            "top": top,
            "text": text,
            "html": page,
        }
        options = [f"--{flag}={value}" for flag, value in values.items() if value is not None]
        words = ["checkpoint", "diff", *options, *(f"--table={table}" for table in tables), "--", *versions]
        fields = _with_cluster(clusters, words) if clusters else _without_cluster(words)
        return Report(fields, text.read_text(encoding="utf-8"), page.read_text(encoding="utf-8"))


def _word_for(version: object) -> str:
    if isinstance(version, Cluster):
        return _LIVE
    if not isinstance(version, str):
        raise TypeError(f"compare() takes a checkpoint's name or a cluster, not a {type(version).__name__}")
    if version == _LIVE:
        raise InvalidArgument(f"compare() takes the cluster itself in place of {_LIVE!r}")
    return version


def _check(clusters: list[Cluster], run: str | None, run_b: str | None, tables: Sequence[str], top: int) -> None:
    if isinstance(tables, str):
        raise TypeError(f"tables= takes a list of names, such as [{tables!r}]")
    if run is None and run_b is not None:
        raise InvalidArgument("run_b= needs run=, which names the run of the first version")
    if isinstance(top, bool) or not isinstance(top, Integral) or top < 1:
        raise InvalidArgument(f"top must be an integer of at least 1, not {top!r}")
    if len(clusters) == 2 and len({cluster.routing()["cluster_id"] for cluster in clusters}) > 1:
        raise InvalidArgument("compare() reads one live cluster: take a checkpoint of the other, and pass its name")


def _with_cluster(clusters: list[Cluster], words: list[str]) -> _Fields:
    """A script may call this between two steps, and the temporary checkpoint waits for its workers."""
    with contextlib.ExitStack() as stack:
        for cluster in clusters:
            residents.commit(cluster, None, "compare()")
        for pause in dict.fromkeys(pause for cluster in clusters for pause in cluster._catalog.checkpoint_pauses):
            stack.enter_context(pause())
        fields: _Fields = ctl.run(clusters[0], *words)
    return fields


def _without_cluster(words: list[str]) -> _Fields:
    try:
        with ctl.reading(["--output=json", *words], "", ctl.TIMEOUT_SECONDS) as output:
            fields: _Fields = json.loads(b"".join(iter(output.line, bytearray())))
    except ctl.Failed as failed:
        raise failed.error from None
    return fields
