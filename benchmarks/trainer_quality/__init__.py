"""What the README's line keeps of DDP's gain under transformers.Trainer."""
