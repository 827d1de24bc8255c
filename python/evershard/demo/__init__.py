"""Trains a recommender while cluster leaders are killed. Run it with ``python -m evershard.demo``."""

import os

# PyTorch reads this on import. The workers and servers share one machine's cores.
os.environ.setdefault("OMP_NUM_THREADS", "1")
