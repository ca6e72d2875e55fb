"""Checks and measurements that need a real GPU."""
