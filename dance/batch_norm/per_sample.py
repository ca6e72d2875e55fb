"""Makes the BatchNorm of a discriminator score each sample without the others of its batch.

With plain noise, a site's real batch has only its own data, but its generated batch has those of all sites.
BatchNorm would shift and scale the two differently, so that samples which resemble no site's data score best.

Such a layer applies its running statistics, as in eval mode, which preserves a pretrained network. For rows
of features that is all, since more made GANs on points worse. An image or a signal then normalizes itself in
part, as under LayerNorm. Without that part a convolutional network learns more slowly, and with all of it one
without biases could not see a sample's contrast. The running statistics follow these samples by one shift and
one factor for all channels, so that eval mode stays close to training.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812
from torch.nn.parameter import is_lazy

from dance.batch_norm.finding import is_batch_norm, is_own_call, refuse_scripted_norms
from dance.batch_norm.stub import Stub
from dance.batch_norm.transforms import find_transform

SHARE = 0.75  # of a sample in its own mean and variance
MOMENTUM = 0.25  # per step


class SampleNorms:
    """Replaces the ``forward`` of the BatchNorm layers in ``modules`` while it is active."""

    def __init__(self, modules: Sequence[nn.Module]) -> None:
        self._parts = list(dict.fromkeys(part for module in modules for part in module.modules()))
        self._layers: list[_SampleLayer] | None = None
        self._first_statistics: list[tuple[Tensor, Tensor]] = []  # buffers, and their values before the run

    def begin_first_step(self) -> None:
        """Keeps the running statistics. The layers are plain in this step, which shows the kind of noise."""
        self.remove()
        layers = [part for part in self._parts if is_batch_norm(part)]
        buffers = [buffer for layer in layers for buffer in layer.buffers(recurse=False)]
        self._first_statistics = [(buffer, buffer.clone()) for buffer in buffers if not is_lazy(buffer)]

    def begin_step(self, *, is_active: bool) -> None:
        """Is called before each batch of the script. The choice also holds for calls between the batches."""
        if not is_active:
            self.remove()
        elif self._layers is None:
            refuse_scripted_norms(self._parts)
            _refuse_replicas(self._parts)
            self._layers = [_SampleLayer(part) for part in self._parts if is_batch_norm(part)]
        for layer in self._layers or ():
            layer.is_in_step = True

    def end_step(self, *, will_be_active: bool = True) -> None:
        """Moves the running statistics. Within a step, all calls of a network compute the same function.

        If this object ``will_be_active``, the first step is undone in them, since it differs between sites.
        """
        if will_be_active:
            for buffer, values in self._first_statistics:
                buffer.data.copy_(values)
        self._first_statistics = []
        for layer in self._layers or ():
            layer.end_step()

    def remove(self) -> None:
        """Gives the layers their earlier ``forward`` back."""
        for layer in self._layers or ():
            layer.stub.remove()
        self._layers = None


class _SampleLayer:
    def __init__(self, module: nn.Module) -> None:
        self.is_in_step = False
        self.stub = Stub(module, self.normalize)
        self._module = module
        self._running: tuple[Tensor, Tensor, float] | None = None  # mean, variance and eps
        self._moments: list[Tensor] = []  # of each call in this step: the mean, and the mean square

    def normalize(
        self,
        input: Tensor,
        running_mean: Tensor | None,
        running_var: Tensor | None,
        weight: Tensor | None = None,
        bias: Tensor | None = None,
        training: bool = False,
        momentum: float = 0.1,
        eps: float = 1e-5,
    ) -> Tensor:
        """Stands in for ``F.batch_norm``, whose arguments it has."""
        if not training or not is_own_call(self._module, running_mean) or input.numel() == 0:
            return F.batch_norm(input, running_mean, running_var, weight, bias, training, momentum, eps)
        values = input.to(torch.promote_types(input.dtype, torch.float32))
        if running_mean is not None and running_var is not None:
            self._running = running_mean, running_var, eps
            values = F.batch_norm(values, running_mean.to(values), running_var.to(values), eps=eps)
        output = self._normalize_samples(values) if input.ndim > 2 else values
        channel_shape = (-1, *(1 for _ in input.shape[2:]))
        if weight is not None:
            output = output * weight.view(channel_shape)
        if bias is not None:
            output = output + bias.view(channel_shape)
        return output.to(input.dtype)

    def _normalize_samples(self, values: Tensor) -> Tensor:
        """Takes the moments of a mixture of each sample and of standard normal values."""
        variance, mean = torch.var_mean(values, list(range(1, values.ndim)), correction=0, keepdim=True)
        if self.is_in_step and find_transform([values]) is None:
            self._moments.append(torch.stack([mean.mean(), (variance + mean.square()).mean()]).detach())
        mixed_variance = SHARE * variance + (1 - SHARE) * (1 + SHARE * mean.square())
        return (values - SHARE * mean) * mixed_variance.rsqrt()

    def end_step(self) -> None:
        moments = self._moments
        self._moments = []
        self.is_in_step = False
        if not moments or self._running is None:
            return
        running_mean, running_var, eps = self._running
        mean, square = torch.stack(moments).mean(0)
        variance = (square - mean.square()).clamp(min=0)
        # The running statistics enter the training, so an overflow must not stay in them.
        shift = mean.nan_to_num(0.0, 0.0, 0.0) * (running_var + eps).sqrt()
        factor = 1 + MOMENTUM * (variance.nan_to_num(1.0, 1.0, 1.0) - 1)
        running_mean.data.add_(shift, alpha=MOMENTUM)
        running_var.data.mul_(factor)


def _refuse_replicas(parts: Sequence[nn.Module]) -> None:
    """A replica would call the ``forward`` of its original, on another GPU."""
    for part in parts:
        has_replicas = isinstance(part, nn.DataParallel) and len(part.device_ids) > 1
        if has_replicas and any(is_batch_norm(layer) and layer.training for layer in part.modules()):
            raise ValueError(
                "dance: within nn.DataParallel the discriminator's BatchNorm sees only this site's batch, "
                "which ruins a generator with plain noise if the sites' data differ. Draw the noise with "
                'gan.randn, use one GPU, or pass batch_norm="local" if the data are alike'
            )
