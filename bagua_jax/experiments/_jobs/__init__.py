"""Start, watch and connect the processes of a run."""
