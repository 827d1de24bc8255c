"""Keeps the rows on the cluster and the local layers at the same step, also when a script loads weights or fails."""
