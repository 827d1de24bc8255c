"""Where a script is in its loops and its data.

`loops` numbers the script's loops, and decides which of them a restart skips. `loop` runs one of them. `commit` ends
each step, `progress` is the position within the local state, and `observer` is the interface of the checks.
"""
