"""The parts of ``python -m evershard.check_resume``. None of them imports PyTorch.

The command starts the script several times (`starts`) in a `sandbox`. There `Run` writes a digest of each step and
pauses where it is to be killed (_run/opening/digests.py). `verdict` compares the digests.
"""
