"""Size, speed and memory of weight patches."""
