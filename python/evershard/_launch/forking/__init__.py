"""`restart_here`: a rank forks after its script's head, and forks again after each fault.

The parent stays at that line, and the child trains. The launcher sees one process, which has not failed::

    rank 0   parent ---- link ---- parent   rank 1      The parents report how their children are doing,
               |                     |                  and that of rank 0 orders all to run, stop or end.
             child  -- collectives -- child             Each attempt has a new store, which rank 0's child serves.

When a child is killed, its parent reports a fault. All parents then kill their children, report that, and fork again.
When a parent is lost with its host, the others end their children, and meet the replacement as at the first start.

`head` and `head_threads` check that the process can fork, and `shared` and `streams` know what a fork does not copy.
Between attempts, `review` finds out whether the head is still good, and if not, `script` runs it again. `orders` has
the decisions, and no I/O. `child` starts and ends one child, and `parent` connects them all. `entry` is the public
call.
"""
