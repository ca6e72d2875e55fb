"""A run from its settings to its end: launch, the loop, stopping, resuming, and recovery from lost nodes."""
