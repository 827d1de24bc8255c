"""Searches a script for values that change while it trains, and that its run does not keep."""
