"""Quality, time, memory and bytes of local SGD."""
