"""Time and accuracy of DDP with compressed gradients."""
