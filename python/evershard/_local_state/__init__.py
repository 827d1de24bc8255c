"""Keeps the local state of a job's workers, such as dense layers, in step with the job's clock.

The tables never roll back, so the local state must come back at exactly the job's clock:

1. Before each tick, each host writes the state for the next clock to a file in shared memory (`copier`, `copies`).
   Of a sharded state, only the first host has all (`division`).
2. One rank sends that copy to a node's memory, and the node stores it if the workers die (`mirror`).
3. The workers upload the state every few minutes, when a checkpoint waits for it, and when they stop (`keeper`,
   `store`, `sigterm`).
4. After a restart, a rank that has the copy for the job's clock gives it to the others (`call`, `handout`).
5. Frozen parameters are uploaded once, and the copies only refer to them (`frozen`).

Each start of the workers is a *run* with a random id, which labels its copies. A host can hold a copy of clock 8
from a run whose tick failed, while a later run has reached clock 8 with other values. The job's record on the
cluster therefore says which run's copies are valid, and a restore rolls that record back with the clock.
"""
