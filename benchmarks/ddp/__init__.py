"""Accuracy of DDP with BatchNorm over all ranks."""
