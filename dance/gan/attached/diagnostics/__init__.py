"""Progress lines, and warnings about scripts that would go wrong in silence.

Nothing here changes a result. `report` writes the log of rank 0, and `watch` follows the script's loop.
"""
