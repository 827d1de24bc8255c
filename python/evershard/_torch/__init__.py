"""The implementation of :mod:`evershard.torch`. Import from there.

Each folder is a layer, and imports only from those before it: compat, device, tables, ranks, pull, grad, layers, model,
optim, data. Its ``__init__.py`` exports what later layers may use. A call in the other direction goes through a
protocol that the earlier layer defines. docs/internals/pytorch-step.md follows one step through them.
"""
