"""Warnings about habits of training scripts that would go wrong in silence over sites.

Calls of the generator travel to rank 0 in the model parallel layout. A rank without data gets no batches, so
it never runs the body of the script's training loop.
"""

from __future__ import annotations

import math
import time
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dance.distributed.pcie import read_scalars
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import GIVE_MAIN_DATA, USE_DATA_PARALLEL

_WATCHED_BATCHES = 10
_MAX_DEPTH = 8  # of the containers in a batch that are searched for tensors
_NOISE_STANDARD_ERRORS = 4  # by which the mean and the deviation of noise may differ from 0 and 1
# After the sites have stopped early, a rank without data passes through its remaining epochs, and then saves.
# Its loop counts as endless only beyond both of these limits.
_MAX_IDLE_EPOCHS = 1000
_MAX_IDLE_S = 10.0
COUNT_STEPS = (
    "A rank without data never runs the body of the loop over gan.batches, so a counter there does not "
    f"advance; count with gan.step, or {GIVE_MAIN_DATA}"
)


class InputWatch:
    """Warns before a site sends a part of its batch to the G-Node, as an input of the remote ``generator``.

    It recognizes views and copies of the batch's floating-point tensors, but nothing computed from them.
    """

    def __init__(self, generator: nn.Module) -> None:
        self.has_seen_noise = False
        """Whether a call had no other tensor than standard normal noise."""
        self._batch_tensors: list[Tensor] = []
        self._num_batches = 0
        self._hook = generator.register_forward_pre_hook(self._check_inputs, with_kwargs=True)

    def set_batch(self, batch: object) -> None:
        """Remembers the tensors of the current batch. After the first few batches it stops watching."""
        self._num_batches += 1
        if self._num_batches <= _WATCHED_BATCHES:
            self._batch_tensors = list(find_tensors(batch))
        else:
            self.close()

    def close(self) -> None:
        """Stops watching."""
        self._batch_tensors = []
        self._hook.remove()

    def _check_inputs(self, _: nn.Module, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        """Warns once if an argument of the generator comes from the batch, and notes if it is plain noise.

        This is the generator's forward pre-hook.
        """
        if len(args) == 1 and not kwargs and not self.has_seen_noise:
            self.has_seen_noise = any(map(_looks_like_noise, find_tensors(args)))
        if warn_if_data_travels((args, kwargs), self._batch_tensors):
            self._hook.remove()


def warn_if_data_travels(inputs: object, batch: object) -> bool:
    """Warns if one of the generator's ``inputs`` comes from ``batch``, and returns whether so."""
    for argument in find_tensors(inputs):
        if any(_is_taken_from(argument, data) for data in find_tensors(batch)):
            warnings.warn(
                f"attach: the generator's input of shape {tuple(argument.shape)} is this site's data, "
                f"and is about to travel to rank 0. To keep it here, {USE_DATA_PARALLEL}",
                stacklevel=6,
            )
            return True
    return False


class ParameterWatch:
    """Warns if a parameter of the ``discriminators`` that no optimizer lists changes, such as a codebook.

    The sites share only the parameters of optimizers. It compares sums, after 1, 2, 4 and so on batches.
    """

    def __init__(self, discriminators: ModelSet) -> None:
        shared = set(discriminators.trained_parameters())
        self._parameters = {
            name: parameter
            for module in discriminators.modules
            for name, parameter in module.named_parameters()
            if parameter not in shared and parameter.is_floating_point()
        }
        self._first_sums: list[float] = []
        self._num_batches = 0

    def check(self) -> None:
        """Is called before each batch."""
        if self._parameters and self._num_batches.bit_count() <= 1:
            sums = read_scalars([value.detach().float().nansum() for value in self._parameters.values()])
            self._first_sums = self._first_sums or sums
            pairs = zip(self._parameters, sums, self._first_sums, strict=True)
            if names := [name for name, total, first_total in pairs if total != first_total]:
                self._parameters = {}
                warnings.warn(
                    f"attach: the discriminator changes {', '.join(names)} without an optimizer, so each "
                    "site keeps its own values, as for a buffer. To share them, list them in its optimizer",
                    stacklevel=6,
                )
        self._num_batches += 1


class IdleEpochs:
    """Ends the loop of a rank that waits for a counter of steps which no longer advances."""

    def __init__(self) -> None:
        self._step = -1
        self._num_idle_epochs = 0
        self._idle_since_s = 0.0

    def check(self, step: int) -> None:
        """Counts an epoch that begins at ``step``.

        Raises RuntimeError if the step has long stayed the same.
        """
        if step != self._step:
            self._step = step
            self._num_idle_epochs = 0
            self._idle_since_s = time.monotonic()
        self._num_idle_epochs += 1
        if self._num_idle_epochs > _MAX_IDLE_EPOCHS and time.monotonic() - self._idle_since_s >= _MAX_IDLE_S:
            raise RuntimeError(
                f"attach: the scripts of its peers have ended after {step} steps, but this rank keeps "
                f"calling gan.batches. {COUNT_STEPS}"
            )


def _looks_like_noise(tensor: Tensor) -> bool:
    """Returns whether the mean and the standard deviation of ``tensor`` fit a standard normal sample."""
    if tensor.numel() < 2:
        return False
    std, mean = torch.std_mean(tensor.float())
    tolerance = _NOISE_STANDARD_ERRORS / math.sqrt(tensor.numel())
    return bool(mean.abs() < tolerance and (std - 1).abs() < tolerance)


def find_tensors(value: object, depth: int = 0) -> Iterator[Tensor]:
    """Yields the dense floating-point tensors in a batch, which may also hold objects of any other type."""
    children: list[object] = []
    if isinstance(value, Tensor):
        if value.is_floating_point() and value.layout == torch.strided and not value.is_nested:
            yield value.detach()
    elif isinstance(value, Mapping):
        children = list(value.values())
    elif isinstance(value, (list, tuple)):
        children = list(value)
    elif is_dataclass(value):
        children = [getattr(value, field.name, None) for field in fields(value)]
    if depth < _MAX_DEPTH:
        for child in children:
            yield from find_tensors(child, depth + 1)


def _is_taken_from(argument: Tensor, data: Tensor) -> bool:
    """Returns whether ``argument`` shares its memory with ``data``, or has the same values in any shape."""
    if argument.numel() == 0:
        return False
    if argument.untyped_storage().data_ptr() == data.untyped_storage().data_ptr():
        return True
    return argument.numel() == data.numel() and torch.equal(argument.flatten(), data.flatten().to(argument))


def warn_main_skips_loop() -> None:
    warnings.warn(
        "attach: this loop reads gan.is_main, but rank 0 has no data and never runs the loop's body, so code "
        "under `if gan.is_main:` runs nowhere. Move it after the loop over gan.batches, or "
        f"{GIVE_MAIN_DATA}",
        stacklevel=3,
    )


def warn_about_batch_norm() -> None:
    warnings.warn(
        "attach: the discriminator has BatchNorm, which normalizes by one site's data and can ruin the "
        "samples if the sites' data differ. If the generator takes only noise, draw it with gan.randn in "
        "place of torch.randn; otherwise pass method='synchronous' to attach",
        stacklevel=5,
    )


def warn_trains_alone() -> None:
    warnings.warn(
        "attach: this rank trains alone, because its optimizers step outside of a loop over gan.batches. "
        "Loop over gan.batches(loader), or return it from Lightning's train_dataloader; or use "
        "dance.integrations.attach(..., every=10) instead",
        stacklevel=4,
    )


def warn_about_third_optimizer(optimizer: Optimizer) -> None:
    warnings.warn(
        f"attach: a third optimizer ({type(optimizer).__name__}) steps on the gradients of this site alone; "
        "to train its parameters over all sites, pass attach lists of networks and of optimizers",
        stacklevel=5,
    )


def warn_about_schedule(loader_length: int, epoch_length: int) -> None:
    warnings.warn(
        f"attach: the learning rate changes within an epoch, which has {epoch_length} steps, while this "
        f"site's loader has {loader_length}. If the schedule uses len(loader), use len(gan.batches(loader))",
        stacklevel=6,
    )


def warn_about_repeated_epochs(epoch: int) -> None:
    warnings.warn(
        f"attach: the run has resumed in epoch {epoch}, but the script has not read gan.epoch; loop over "
        "range(gan.epoch, epochs), or it trains all its epochs once more. Under Lightning without ckpt_path, "
        "subtract gan.epoch from trainer.fit_loop.max_epochs",
        stacklevel=5,
    )


def warn_about_idle_loop() -> None:
    warnings.warn(
        "attach: this loop over gan.batches has trained nothing, but counts in gan.epoch, so a resumed run "
        "would end early; loop over a validation loader directly",
        stacklevel=4,
    )


def warn_about_unused_loader() -> None:
    warnings.warn(
        "attach: rank 0 is the G-Node, and does not train on its loader; pass main_has_data=True to "
        "attach, or pass None there",
        stacklevel=4,
    )
