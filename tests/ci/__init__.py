"""Spends the time of CI where the change is.

change      what has changed, and which tests that concerns
imports     which files import a changed one, and how directly
durations   the stored time of each test, and the plugin that measures it
budget      the plugin that runs the most relevant tests within a time
sampling    the cases of a matrix that this commit runs
"""
