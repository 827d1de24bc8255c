"""The ranks of a run.

`launch` forms their process group. `agreement` keeps them in the same loop with equal layers. `peers` notices a lost
rank, and `watchdog` then ends the process, as it does after a step that takes too long. `reports` tells the servers
why a start ends.
"""
