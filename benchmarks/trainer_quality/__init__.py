"""What "lowrank" and local SGD keep of DDP's gain under transformers.Trainer."""
