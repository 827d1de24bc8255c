"""Runs whose loop belongs to a framework's trainer."""
