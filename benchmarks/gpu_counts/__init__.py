"""Counts of GPU work, from the simulated device and the compiled kernels. They are not timings."""
