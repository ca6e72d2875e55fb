"""What all algorithms need around their rounds: meeting, saving, evaluating, stopping and resuming.

A *late node* joins a run in progress. If an algorithm has `own_models`, each D-Node trains a model that no
other node has.

    session                                what a process knows of its run
    rendezvous, agreement, attendance      the nodes' meeting, their settings, and those that are lost
    checkpoints, resuming, stored_labels   saved states, and what a resumed run takes from them
    reports                                evaluations, progress and the result
    stopping, ending                       the end by a signal, a budget or divergence
"""
