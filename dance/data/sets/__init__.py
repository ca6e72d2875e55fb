"""Whole data sets in memory, for `load`, `fetch` and `dance train`: arrays, archives and Datasets."""
