"""Time and bytes of collectives, and the choice of their codec."""
