"""Starts and restarts the processes of a run: `launcher` has spare hosts, and `forking` has `restart_here`."""
