"""Chooses the tests of each command, and records their outcomes.

smoke       the tests of `make test`
order       the files with which parallel workers begin
outcomes    the latest result of each test, and the plugin that records it
gate        the tests that hold up a release
sampling    the cases of a matrix that this commit runs
"""
