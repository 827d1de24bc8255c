"""Checks that watch a script for mistakes. They warn or raise, and change neither the model nor its position."""
