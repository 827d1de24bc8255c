"""Returns a loader and its generators to a stored position. `loaders` loads its state, or seeks, or replays it."""
