"""The commit without a step that begins a stage with another model. Tables, layers and stage change together in it."""

from __future__ import annotations

import json

from evershard import rewriting
from evershard._run.loop.observer import Observer
from evershard._run.loop.progress import Progress
from evershard._run.start.drafts import HAS_ID_TYPES
from evershard._run.start.parts import Parts
from evershard._run.stored import description
from evershard._torch.layers import Rows
from evershard._torch.tables import rules
from evershard.errors import Conflict
from evershard.job import step_of


class ModelChange(Observer):
    """The first of the observers, so that the others find the new tables after the commit."""

    def __init__(self, parts: Parts, progress: Progress):
        parts.migration.require_equal_ranks(parts.team)
        self._parts = parts
        self._progress = progress
        self._is_done = False

    def before_commit(self, has_stepped: bool) -> None:
        if self._is_done:
            return
        parts = self._parts
        member = parts.member
        drafts = parts.drafts
        worker = member.join()
        for weight in parts.optimizer.table_weights:
            if weight.table.name in drafts.uncounted and rules.counts_steps(weight.table):
                weight.handle.steps = 0
        if member.rank:
            return
        names = {name: rewriting.draft_name(name) for name in drafts.numbers}
        if any(member.cluster.table(names[name]).number != number for name, number in drafts.numbers.items()):
            raise Conflict(f"another process has also started stage {member.stage!r} of run {member.name!r}: stop it")
        stages = {"stage": member.stage, "stages": json.loads(self._progress.at.stages)}
        fields = {**description.describe(member.name, parts.module), **stages, HAS_ID_TYPES: True}
        member.describe_next(fields, names.values())
        if names or drafts.dropped:
            # From here on, only the servers know whether a draft has become a table.
            drafts.is_submitted = True
            rewriting.replace_at_next_tick(worker, list(names), drafts.dropped)

    def after_commit(self) -> None:
        if self._is_done:
            return
        self._is_done = True
        parts = self._parts
        member = parts.member
        cluster = member.cluster
        step_of(member.join()).drain()
        if parts.drafts.numbers or parts.drafts.dropped:
            rewriting.await_replacement(member.join())
        for module in parts.module.modules():
            if isinstance(module, Rows) and module.table.name in parts.drafts.numbers:
                table = cluster.table(module.table.name)
                if table.number != module.table.number:
                    raise Conflict(f"table {table.name!r} was replaced meanwhile: start run {member.name!r} again")
                module.table = table.with_encoding(module.table.encoding)
        cluster._deferred.forget_rates([*parts.drafts.numbers, *parts.drafts.dropped])
        for name in parts.drafts.dropped:
            cluster._catalog.forget(name)
        member.settle()
