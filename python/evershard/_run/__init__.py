"""`evershard.torch.Run`: a training loop over ``convert``, ``Optimizer``, ``resume`` and ``pipeline``.

A restarted script runs from its first line again. The loops that it had finished yield nothing, and the state is put in
place when the script arrives where that state was saved. So the code before that place may run twice, but counts once.
"""
