"""Races of the networks of `dance fit` on the white blood cells of up to five laboratories."""
