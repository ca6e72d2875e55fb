"""Local SGD (Stich 2019) and DiLoCo (Douillard et al. 2023): ranks train alone and average every H steps.

local          `LocalSGD`, the facade
rounds         `Rounds`: the loop over the next four
schedule       `Schedule`: what is due after a step
shared_model   `SharedModel`: the shared weights; sends an update and applies the mean
model          `TrackedModel`: the rank's own tensors, which may change at any time
update         `Update` and `Segment`: the arithmetic of one message
streamed       `StreamedMean`: passes the segments to the executor's all-reduce
placement      `Placement`: the process groups
auto           `TunedRounds`: extends the loop for ``every="auto"``, with the measurements of a `Tuner`
extra_steps    `ExtraStepRounds`: extends the loop for ``extra_steps``
script_calls   `DeadlockGuard`: finds a collective of the script that extra steps have left without a partner
replica        `LocalReplica`: wraps the loop for ``members``, with `receipts` and `hand_count`
learning_rate  `RateScale`: hooks on the inner optimizers, for ``scale_lr``
swaps          `SwapWatcher`: notices weights that the program has put in, such as a moving average
realign        makes the ranks agree again after layers were added, replaced or loaded
snapshot       the typed form of `LocalSGD.state_dict`, with `message_state` and `tuner_state`
emergency      recognizes a save that must not wait for a peer
stats          the figures of `LocalSGD.stats`
waiting        the warning about waiting, and its cause

These modules serve the ones above:

    arguments, loops              the checks of the arguments, and the loop that they select
    message, routine              one all-reduce, and its speculative start on NCCL
    vectors, outer, low_rank      spans of tensors, the outer step, and updates as two factors
    probes, ignored               changes outside of training, and the tensors that DDP ignores
    model_buffers, classifier     the mean of buffers, and the fit of a last layer to all ranks' examples
    shards, sites                 models that are sharded or wrapped in DDP within a site
    tuner, choice, limits         the measurements, choices and limits of ``every="auto"``
    masks                         parameters that the script prunes, or freezes in part
    migration                     the snapshots and pickles of earlier releases
    wait_timer, pickles           the time spent waiting, and copies of `LocalSGD`

tests/local_sgd/plain_local_sgd.py is the algorithm alone, in a few lines. Read it first. Its round is here:

1. `Rounds.step` counts inner steps until a message is due.
2. `SharedModel.send` divides the changed weights into segments, which are buffers of the executor.
3. The all-reduce calls `Segment.read`, which subtracts the weights from the start, and `Segment.store`, which
   takes the outer step with the mean.
4. `SharedModel.apply` waits for it, and after a delay adds what the rank has learned meanwhile.

Terms:

- A rank's *update* is its pseudo-gradient. One all-reduce of the updates makes a `Message`.
- With a ``delay`` a message is *pending* while the ranks train on, and *late* if it has not arrived when the
  delay is over. A delay also divides the model into ``parts``, which are sent one after another.
- Before a message the ranks compare a *note*, a number that describes it. If the notes differ, the message is
  refused and changes nothing.
- A parameter is *trained* if it is averaged, and otherwise *frozen*. It is *touched* if a step may have
  changed it since it was last sent.
- A message *flushes* if it sends the residuals in full, as `LocalSGD.sync` does with a ``sync_codec``.
- With ``low_memory`` there are no residuals; encoding errors are *folded* into the rank's own weights.
- In an *emergency*, after an exception or a signal, the peers may be at other steps or gone.
- ``start`` in the code means the shared weights.
"""

from dance.errors import needed_by

with needed_by(__name__):
    from dance.local_sgd.classifier import fit_classifier
    from dance.local_sgd.local import LocalSGD
    from dance.local_sgd.outer import OuterSGD, diloco
    from dance.local_sgd.snapshot import reshard

__all__ = ["LocalSGD", "OuterSGD", "diloco", "fit_classifier", "reshard"]
