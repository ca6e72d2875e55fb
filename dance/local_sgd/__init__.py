"""Local SGD (Stich 2019) and DiLoCo (Douillard et al. 2023): ranks train alone and average every H steps.

local         `LocalSGD`, the facade
rounds        `Rounds`: the loop over the next four
schedule      `Schedule`: what is due after a step
shared_model  `SharedModel`: the shared weights; sends an update and applies the mean
model         `TrackedModel`: the rank's own tensors, which may change at any time
update        `Update` and `Segment`: the arithmetic of one message
streamed      `StreamedMean`: its all-reduce
placement     `Placement`: the process groups
auto          `TunedRounds`: extends the loop for ``every="auto"``, with the measurements of a `Tuner`
extra_steps   `ExtraStepRounds`: extends the loop for ``extra_steps``
script_calls  `DeadlockGuard`: finds a collective of the script that extra steps have left without a partner
replica       `LocalReplica`: wraps the loop for ``members``, with `receipts` and `hand_count`
learning_rate `RateScale`: hooks on the inner optimizers, for ``scale_lr``
swaps         `SwapWatcher`: notices weights that the program has put in, such as a moving average
realign       makes the ranks agree again after layers were added, replaced or loaded
snapshot      the typed form of `LocalSGD.state_dict`, with `message_state` and `tuner_state`
emergency     recognizes a save that must not wait for a peer
stats         the figures of `LocalSGD.stats`
waiting       the warning about waiting, and its cause
"""

from dance.errors import needed_by

with needed_by(__name__):
    from dance.distributed.model_tensors import Parameters
    from dance.local_sgd.classifier import fit_classifier
    from dance.local_sgd.local import LocalSGD
    from dance.local_sgd.outer import OuterSGD, averaging, diloco
    from dance.local_sgd.snapshot import reshard

__all__ = ["LocalSGD", "OuterSGD", "Parameters", "averaging", "diloco", "fit_classifier", "reshard"]
