"""From the arguments of `Run` to a loaded state, in two phases.

The constructor checks the `arguments`, and `parts` opens the tables and the ranks. The script then declares what else
to keep. When its first loop begins, `starting` joins the job and loads the state.
"""
