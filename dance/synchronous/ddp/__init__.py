"""The run with members: DDP's contract, on the rounds and the recovery of `dance.synchronous`.

Each machine is a node. Its ranks add up their gradients at its delegate, which alone takes part in rounds.

    run           `ElasticRun`, which the script gets
    worker        takes one rank through its steps; `step` records the present one
    models        finds the groups of parameters
    backward      finds the end of each backward pass, and keeps DDP from communicating
    averaging     takes the mean within the machine, and then in a round
    division      the place in the data of all nodes; `places` says which node reads which examples
    enumeration   the loop of `run.enumerate`; `own_reader` reads this rank's loader as it is
    reader        loads this rank's batches for `run.batches` and for trainers
    agreement     ends nodes that read differently
    sized         gives both loops a length
    collectives   the script's own small collectives

Terms:

- A node's *data source* is its dataset or stream. The nodes with the same one divide it.
- A *queue* is the part of an epoch that one node has yet to read.
- A node's *appetite* is the number of examples that it reads in a step.
"""
