"""A run from its settings to its end: launch, the loop, stopping, resuming, and recovery from lost nodes.

A *late node* joins a run in progress. If an algorithm has `own_models`, each D-Node trains a model that no
other node has. The variable DANCE_RUN (`RUN`) is set in the processes that `dance.gan.run` itself has
launched.
"""
