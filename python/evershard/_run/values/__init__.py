"""Finds the values that a script changes while it trains, stores them with each commit, and writes them back.

When the first loop begins, `search` lists the *holders* that the script can reach: frames, modules, classes, closures
and objects. Each name of a holder is a *slot*. Each commit compares the slots with their `stamps`, and stores those
that have changed since that search, as `encoding` describes. `deferral` leaves costly ones to ticks that commit.
`keeping` follows the loops. In a restart, `places` checks where each value belongs, and `writing` puts it there.

Two analyses of the script say what not to store: compat/liveness.py finds the temporaries, and `syntax` the timers.
"""
