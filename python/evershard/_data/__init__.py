"""The implementation of leased partitions and streams. `open_step` has their hook."""
