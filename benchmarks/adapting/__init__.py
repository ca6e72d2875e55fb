"""Whether the automatic choice of a rate reaches a given quality sooner than the fixed ones."""
