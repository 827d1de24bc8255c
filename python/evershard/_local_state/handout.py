"""Gives each restarted rank its part of a state, which may be spread over the copies of several hosts."""

from __future__ import annotations

import json
from collections.abc import Sequence

import numpy as np

from evershard._local_state.division import Division
from evershard._local_state.snapshot import Snapshot, header_of, partial_prefix
from evershard._local_state.team import Team


def hand_out(team: Team, writers: Sequence[int], data: bytes | None, whole: bool = False) -> Snapshot | None:
    """All ranks call this, each with the copy that it has found of one state. None if some part is in no copy.

    A writer gets its host's copy. Another rank gets only the common part and its own version. With `whole`, each
    rank gets all versions.
    """
    found = None if data is None else Snapshot(data)
    offer = json.dumps(None if found is None else list(found.versions)).encode()
    offers: list[list[int] | None] = [json.loads(one) for one in team.gather(offer)]
    finders = [rank for rank, versions in enumerate(offers) if versions is not None]
    if not finders:
        return None
    framed_header = team.first(None if found is None else found.framed_header) or b""
    header = header_of(framed_header)
    division = Division(header["ranks"], header["sizes"], writers)
    sources = {version: rank for rank in reversed(finders) for version in offers[rank] or ()}
    if len(sources) < len(division.sizes):
        return None
    needs = [division.kept_by(rank) if rank == at else [division.version_of(rank)] for rank, at in enumerate(writers)]
    needs = [division.kept_by(0)] * team.size if whole else needs
    lacking = {version for need, has in zip(needs, offers) for version in set(need).difference(has or ())}

    own = needs[team.rank]
    is_complete = found is not None and list(found.versions) == own
    prefix = partial_prefix(own, len(division.sizes)) + framed_header
    places = division.places(own, len(prefix) + division.common_size)
    body = np.empty(0 if is_complete else places[own[-1]].stop, np.uint8)

    def transfer(source: int | None, size: int, present: memoryview | None, place: slice | None) -> None:
        target = None if is_complete or place is None else body[place]
        if present is not None and target is not None:
            target.data[:] = present
        if source is not None:
            team.broadcast(source, size, present, target if present is None else None, division.transfer_bytes)

    transfer(None, len(prefix), memoryview(prefix), slice(len(prefix)))
    common_source = finders[0] if len(finders) < team.size else None
    common_place = slice(len(prefix), len(prefix) + division.common_size)
    transfer(common_source, division.common_size, None if found is None else found.common, common_place)
    for version, size in enumerate(division.sizes):
        present = None if found is None else found.versions.get(version)
        transfer(sources[version] if version in lacking else None, size, present, places.get(version))
    return found if is_complete else Snapshot(body.data)
