"""Data parallel training that survives lost nodes: every optimizer steps on the mean gradient of the others.

It needs no DDP wrapper. `dance.gan.attach` builds its method "synchronous" on the same `Lockstep`.

Steps count the passes of the script's loop, which may have several optimizer steps, and so several rounds.

The nodes keep equal bits. A round ends at a node only if all have begun it, so a survivor is at most one
round behind, and takes that round's sums from a peer. A node that lacks the state first copies it through the
store and replays a journal of the later rounds, outside of any group. Its feeder then admits it between two
steps, and sends the tensors whose checksums still differ. So a wrong replay costs time, but changes no
result. Late messages count as rounds, but are never repeated: if no node has completed one, all drop the
message, and the residuals keep its values.

Only the first rank of each machine takes part in the rounds. The other ranks add their gradients to those of
the first, and copy its mean and its state (`ddp/worker.py`).

Terms:

- The *outcome* of a round is what a node needs to apply it without having received it.
- A *rider* is a small state that is averaged every few steps, within a round that goes anyway.

The modules, in order:

    ddp/              the run, which averages when the backward pass ends, as DDP does
    attachment        this package's `attach`, which builds that run with other defaults than `dance.attach`
    loop              that run's lockstep, which takes a node in and out, and waits for a quorum
    watched           a GAN's lockstep, which averages when a `gradient_watch` sees the script read a gradient
    migration         the states of earlier releases
    lockstep          the rounds of a step, for one or several groups of parameters
    mean              a group's `GradientMean`, which `compression` sends in a round
    memory            bounds the rate by the free memory of the GPU
    nonfinite         carries NaN and infinity through an uncompressed sum
    rounds            a round over the network, or from an outcome
    loading           reads chosen examples with the script's DataLoader
    riders            buffers and other tensors that change without a gradient; the check of equal weights
    training_state    all that the ranks keep equal
    team              repeats interrupted rounds, and admits nodes; `repair` decides, `state_transfer` sends
    streaming         divides a state into messages of bounded size
    catch_up          copies the state while the others train, through a `pipe`, and replays their `journal`
"""

from __future__ import annotations

from dance.errors import needed_by

with needed_by(__name__):
    from dance.synchronous.attachment import attach
    from dance.synchronous.ddp.run import ElasticRun

SynchronousRun = ElasticRun  # the name under which the manual of version 0.13 shows the result of `attach`

__all__ = ["ElasticRun", "SynchronousRun", "attach"]
