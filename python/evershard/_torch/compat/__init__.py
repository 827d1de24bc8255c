"""Everything that depends on the version of PyTorch or Python. A new version needs a review of only this layer.

`patches` lists the wrappers. `private` and `local_state` name PyTorch's private API, `preview` reads its loaders,
`interpreter` reads frames, bytecode and the heap, `variables` reads and writes a script's names, and `iterators` finds
what wraps a loop. `libraries` knows other packages' objects. Other layers import these modules directly.
"""
