"""Every patch of PyTorch, and every use of its private API. A new version of PyTorch needs a review of only this."""
