"""Size and speed of weight patches."""
