"""The parts of the commands ``python -m evershard.slurm`` and ``python -m evershard.check_resume``."""
