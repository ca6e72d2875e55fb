"""A run from its settings to its end: launch, the loop, stopping, resuming, and recovery from lost nodes.

A *late node* joins a run in progress. If an algorithm has `own_models`, each D-Node trains a model that no
other node has. The variable DANCE_RUN (`RUN`) is set in the processes that `dance.gan.run` itself has
launched.

    engine, resolving, agreement           `run`, its settings, and their comparison between nodes
    processes, sharing, rank, rendezvous   the nodes' processes, the data that they get, and their meeting
    starting, training, stopping, ending   the loop, its start, and its end by a signal, budget or divergence
    local_nodes, resuming, stored_labels   checkpoints, and what a resumed run takes from them
    replica, regrouping                    the recovery from lost nodes
    invited, privacy                       the settings of invited parties, and the limits of a private run
"""
