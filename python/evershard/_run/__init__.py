"""`evershard.torch.Run`: a training loop over ``convert``, ``Optimizer``, ``resume`` and ``pipeline``.

A restarted script runs from its first line again. The loops that it had finished yield nothing, and the state is put in
place when the script *arrives* where that state was saved. So the code before that place may run twice, but counts
once::

    Run(...)                      start/parts.py converts the model, and joins the ranks
    for epoch in run.epochs(3):   start/starting.py loads the state; loop/loops.py skips finished epochs
        ...                       a restart repeats this code, and then undoes its changes
        for b in run.batches(x):  loop/loop.py continues the loader, and the script has arrived
            ...                   loop/commit.py commits the step together with the position

Each folder imports only from those above it:

* `stored`: what a run keeps on the cluster besides its state, and this process's worker.
* `ranks`: the process group, and what keeps its ranks together or ends them.
* `loaders`: returns a loop's data to a stored position.
* `loop`: where the script is in its loops, and the commits.
* `values`: finds, stores and writes back the script's own changing values.
* `weights`: keeps rows and layers together through loads and exceptions.
* `start`: from the arguments of `Run` to a loaded state.

run.py and reading.py have the public interface. The checks in _diagnostics/ follow a run through loop/observer.py, and
the trainers in _frameworks/ drive it through start/driver.py.
"""
