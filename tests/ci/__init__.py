"""Chooses the tests of each command, and records their times and outcomes.

change      what has changed, and which tests that concerns
imports     which files import a changed one, and how directly
durations   the stored time of each test, and the plugin that measures it
budget      the plugin that runs the most relevant tests within a time
smoke       the tests of `make test`
outcomes    the latest result of each test, and the plugin that records it
gate        the tests that hold up a release
sampling    the cases of a matrix that this commit runs
"""
