"""The built-in generators of `dance train`."""
