"""Moved to `dance.gan.algorithms.acgan`."""
