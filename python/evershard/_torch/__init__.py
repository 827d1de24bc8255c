"""The implementation of :mod:`evershard.torch`. Import from there."""
