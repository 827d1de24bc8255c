"""Where a script is in its loops and its data.

`position` is the stored value, and `progress` commits it with each step. `loops` numbers the script's loops and decides
which of them a restart skips. `loop` runs one of them, and `loaders` returns its data to the stored position, by
`seeking` where it can.
"""
