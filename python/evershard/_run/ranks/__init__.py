"""The ranks of a run.

`launch` forms their process group, after their `meeting`. `agreement` keeps them in the same loop with equal layers.
Until their first loop, `start_watch` ends the process if `links` show a lost rank. From then on they have leases:
`peers` notices a lost one, and `watchdog` ends the process, as it does after a step that takes too long. `reports`
tells the servers why a start ends. `forking` restarts the ranks without their launcher.
"""
