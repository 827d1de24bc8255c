"""`run_trainer` for the ``Trainer`` of Lightning. `fit` is the entry, and `private` names its private API."""
