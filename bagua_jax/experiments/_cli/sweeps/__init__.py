"""The parts of ``sweep``: training, other processes and SLURM."""
