"""The implementation of `evershard.Stream` and its sources."""
