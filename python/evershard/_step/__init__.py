"""The training step of a worker, as the rest of the package sees it. Nothing here imports PyTorch."""
