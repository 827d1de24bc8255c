"""What a run keeps on the cluster, for its own restarts and for readers.

`membership` has this process's worker and the notes that identify the run. `description` says which weights are on the
cluster, `saved` fetches the other `layers`, and `journal` and `trailing_writes` record loads and
writes between commits.
"""
