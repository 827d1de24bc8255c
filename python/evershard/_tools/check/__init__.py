"""The parts of ``python -m evershard.check_resume``. None of them imports PyTorch.

The command starts the script several times (`starts`) in a `sandbox`, whose `startup` modules protect existing files.
There `Run` follows a `plan`: it writes a digest of each step, and pauses where it or one of the `servers` is to be
killed (_diagnostics/digests.py). `kills` chooses those points, `verdict` compares the digests, and `comparison`
decides which runs are needed.
"""
