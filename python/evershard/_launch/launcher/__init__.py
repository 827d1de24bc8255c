"""``torchrun --rdzv-backend evershard``: the code that runs inside torchrun, not in a rank.

The servers keep a *launch* for each ``--rdzv-id``, with one leased *seat* for each of ``--nnodes``. A host without a
seat is a *spare*. A *round* is one start of all ranks::

    gathering  -- every seat's holder is ready -->  running  -- all have finished -->  finished
        ^                                              |
        +---- a holder's ranks fail, or it is lost ----+        out of restarts, without a spare:  failed

`options` reads torchrun's flags, and `command` says what this host runs. `attendance` renews its lease, and has the
servers' latest answer. `master` provides ``MASTER_ADDR``. `handler` turns the answers into torchrun's starts, stops and
exit status. `survivors` ends a host whose rank cannot die.
"""
