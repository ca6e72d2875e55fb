"""Training under DDP: the loss and the time of each codec, and BatchNorm over all ranks."""
