"""Decides which host keeps which part of a state.

A state has a *common* part, and a *version* of the rest for each rank. Usually the versions are small, and every host
keeps the whole state. Under FSDP2 or ZeRO they are most of it, and the state is *sharded*:

- The first rank's host keeps the whole state, because it mirrors and uploads it.
- Each other host keeps a *partial copy*: the common part, the versions of its own ranks, and a share of those of the
  first host. So its memory does not grow with the number of ranks, and the state survives the loss of any one host.
"""

from __future__ import annotations

from collections.abc import Sequence

#: Generators, samplers and the like stay below this size.
SHARD_BYTES_MIN = 256 << 10
#: A transfer between ranks takes this share of a rank's own state on its device, within the limits below.
_TRANSFER_SHARE = 1 / 8
_TRANSFER_BYTES_PER_RANK = 32 << 10
_TRANSFER_BYTES_MAX = 256 << 20


class Division:
    """That of one state. A host is known by its writer, and the first host by 0.

    Args:
        of_ranks: the version of each rank that has saved the state.
        sizes: that of the common part, and then those of the versions.
        writers: the writer of each present rank's host.
    """

    def __init__(self, of_ranks: Sequence[int], sizes: Sequence[int], writers: Sequence[int]):
        self.of_ranks = of_ranks
        self.writers = writers
        self.common_size = sizes[0]
        self.sizes = sizes[1:]
        self.is_sharded = len(self.sizes) > 1 and max(self.sizes) >= SHARD_BYTES_MIN and sum(self.sizes) > sizes[0]
        self._ranks_on: dict[int, list[int]] = {}
        for rank, writer in enumerate(writers):
            self._ranks_on.setdefault(writer, []).append(rank)

    @property
    def hosts(self) -> list[int]:
        return list(self._ranks_on)

    @property
    def transfer_bytes(self) -> int:
        """How much of a device's memory the state may take on its way to another rank."""
        # Small versions need only one exchange.
        least = len(self.writers) * (_TRANSFER_BYTES_PER_RANK if self.is_sharded else 4 * SHARD_BYTES_MIN)
        return min(max(int(_TRANSFER_SHARE * (self.common_size + max(self.sizes))), least), _TRANSFER_BYTES_MAX)

    def version_of(self, rank: int) -> int:
        """After a resize, the ranks take the stored ones in turn."""
        return self.of_ranks[rank % len(self.of_ranks)]

    def kept_by(self, host: int) -> list[int]:
        """The versions in its copy, in their order there."""
        if not (host and self.is_sharded):
            return list(range(len(self.sizes)))
        others = self.hosts[1:]
        share = self._ranks_on[0][others.index(host) :: len(others)]
        return sorted({self.version_of(rank) for rank in (*self._ranks_on[host], *share)})

    def places(self, versions: Sequence[int], start: int) -> dict[int, slice]:
        """Where these versions are, if they follow each other from `start`."""
        places = {}
        for version in versions:
            places[version] = slice(start, start + self.sizes[version])
            start += self.sizes[version]
        return places
