"""`run_trainer` for the ``Trainer`` of transformers. `train` is the entry, and `private` names its private API."""
