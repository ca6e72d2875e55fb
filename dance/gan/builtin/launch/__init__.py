"""From the settings of a run to its sessions, which `runner` or `dance.gan.one_shot` then trains.

The variable DANCE_RUN (`RUN`) is set in the processes that `dance.gan.run` itself has launched.

    engine, resolving          `run`, and its settings
    processes, sharing, rank   the nodes' processes, and the data that they get
    starting                   the last checks, and the choice of the loop
    invited, privacy           the settings of invited parties, and the limits of a private run
"""
