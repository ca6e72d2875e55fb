"""A rank 0 that is both the G-Node and a D-Node, since it has a loader.

Its requests drive the G-Node on the script's thread, and all sites send their step at once.
"""
