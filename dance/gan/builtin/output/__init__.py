"""The output of a run: checkpoints, metrics, pictures, progress."""
