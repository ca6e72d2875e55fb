"""Finds out whether a network compares the samples of a batch, by calling copies of it.

It replaces the first sample, the other samples, and both. Unless the network compares them, the effects of
the first two changes add up to that of the third. That also holds for a network that returns a mean score.
BatchNorm does not count, since dance lets it see all sites.

A copy still has the script's ``forward``, which may write to any global. So it runs in a process of its own.
"""

from __future__ import annotations

import inspect
from collections import OrderedDict
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from dance.batch_norm.finding import BatchNorm, is_batch_norm
from dance.gan.attached.base.rng import get_random_state, set_random_state
from dance.gan.attached.diagnostics.isolation import run_isolated
from dance.gan.common.trees import find_tensors

_ROUNDING_ULPS = 16  # of the largest output
_NOISE_MARGIN = 8  # times the difference between two equal calls


@dataclass(frozen=True)
class RecordedCall:
    """The arguments of a network."""

    args: tuple[object, ...]
    kwargs: Mapping[str, object]

    def find_samples(self) -> Tensor | None:
        """Returns the largest floating-point tensor; others are taken for conditions."""
        leaves = tree_leaves((self.args, self.kwargs))
        tensors = [leaf for leaf in leaves if isinstance(leaf, Tensor) and leaf.is_floating_point()]
        return max((tensor for tensor in tensors if tensor.dim() > 0), key=Tensor.numel, default=None)

    def detach(self) -> RecordedCall:
        return RecordedCall(*tree_map_only(Tensor, Tensor.detach, (self.args, self.kwargs)))

    def copy(self, replaced: Tensor | None = None, replacement: Tensor | None = None) -> RecordedCall:
        """Returns a call with copies of the tensors, which a network may change in place."""

        def copy_tensor(tensor: Tensor) -> Tensor:
            source = replacement if tensor is replaced and replacement is not None else tensor
            return source.detach().clone()

        return RecordedCall(*tree_map_only(Tensor, copy_tensor, (self.args, self.kwargs)))


@dataclass(frozen=True)
class _Result:
    outputs: list[Tensor]
    first_rows: list[tuple[str, Tensor]]  # the sum of the first row of each layer's output, in their order


def find_comparison(network: nn.Module, call: RecordedCall, batch: Tensor | None) -> str | None:
    """Describes where ``network`` compares samples; None if it does not. Raises if a copy fails.

    ``batch`` is that of the loader, which shows if the script has packed several samples into each row.
    """
    if not all(param.is_cpu for param in network.parameters()):  # a forked process cannot use a GPU
        network = _copy_network(network).cpu()
    host_call = RecordedCall(*tree_map_only(Tensor, Tensor.cpu, (call.args, call.kwargs)))
    return run_isolated(partial(_search, network, host_call, batch))


def _search(network: nn.Module, call: RecordedCall, batch: Tensor | None) -> str | None:
    samples = call.find_samples()
    if samples is None or samples.numel() == 0:
        return None
    is_packed = batch is not None and batch.dim() > 1 and batch.numel() == samples.numel()
    num_samples = max(len(samples), len(batch) if batch is not None and is_packed else 0)
    positions = torch.arange(samples.numel(), device=samples.device).view(samples.shape)
    place = _probe(network, call, samples, positions < samples.numel() // num_samples)
    if place is not None and samples.dim() > 2 and samples.shape[1] > 1:  # time may come first
        is_first_column = positions % samples[0].numel() < samples[0, 0].numel()
        if _probe(network, call, samples, is_first_column) is None:
            return None
    return place


def _probe(network: nn.Module, call: RecordedCall, samples: Tensor, is_first: Tensor) -> str | None:
    shares = torch.rand(samples.shape, generator=torch.Generator("cpu").manual_seed(0), device="cpu")
    others = torch.lerp(samples.min(), samples.max(), shares.to(samples))  # in the range that is valid
    variants = [samples, samples, others.where(is_first, samples), samples.where(is_first, others), others]
    results = [_run_copy(network, call, samples, variant) for variant in variants]
    if not any(map(_has_interaction, *(result.outputs for result in results))):
        return None
    for (name, plain), (_, changed) in zip(results[0].first_rows, results[3].first_rows, strict=False):
        if name and plain != changed:
            return f"in or before its layer {name} ({type(network.get_submodule(name)).__name__})"
    return f"in {type(network).__name__}.forward"


def _has_interaction(plain: Tensor, repeated: Tensor, first: Tensor, rest: Tensor, both: Tensor) -> bool:
    if plain.numel() == 0:
        return False
    interaction = ((plain - first) - (rest - both)).abs()
    rounding = _ROUNDING_ULPS * torch.finfo(plain.dtype).eps * torch.stack([plain, first, rest, both]).abs()
    noise = _NOISE_MARGIN * (plain - repeated).abs().max()
    return bool(interaction.max() > rounding.max() + noise)


def _run_copy(network: nn.Module, call: RecordedCall, samples: Tensor, variant: Tensor) -> _Result:
    """Each copy starts from the same buffers and random state."""
    first_rows: list[tuple[str, Tensor]] = []

    def note_output(name: str, _layer: nn.Module, _args: object, output: object) -> None:
        if isinstance(output, Tensor) and output.dim() > 0:
            first_rows.append((name, output[:1].float().sum()))

    weight = next(param for param in network.parameters() if param.is_floating_point())
    random_state = get_random_state(weight.device)
    is_autocast = variant.dtype != weight.dtype and variant.dtype in (torch.float16, torch.bfloat16)
    try:
        copy = _copy_network(network)
        for name, layer in copy.named_modules():
            if not isinstance(layer, torch.jit.ScriptModule):
                layer.register_forward_hook(partial(note_output, name))
        call = call.copy(samples, variant)
        if is_autocast:  # the call was made under it
            call = RecordedCall(
                *tree_map_only(Tensor, partial(_widen, weight.dtype), (call.args, call.kwargs))
            )
        with torch.no_grad(), torch.compiler.set_stance("force_eager"):
            outputs = copy(*call.args, **call.kwargs)
    finally:
        set_random_state(random_state, weight.device)
    return _Result(list(find_tensors(outputs)), first_rows)


def _widen(dtype: torch.dtype, tensor: Tensor) -> Tensor:
    return tensor.to(dtype) if tensor.is_floating_point() else tensor


def _copy_network(network: nn.Module) -> nn.Module:
    """Returns a copy without gradients, and without the hooks through which it would reach the script."""
    memo: dict[int, object] = {}
    for layer in network.modules():
        if isinstance(layer, torch.jit.ScriptModule):
            continue
        for value in tree_leaves(vars(layer)):
            if isinstance(value, Tensor) and not value.is_leaf:  # such as the weight under weight_norm
                memo[id(value)] = value.detach().clone()
        # Hooks that are objects compute weights, as that of spectral_norm does.
        pre_hooks = layer._forward_pre_hooks
        kept = [(key, deepcopy(hook)) for key, hook in pre_hooks.items() if not _is_shared(hook)]
        memo[id(pre_hooks)] = OrderedDict(kept)
        for hooks in (layer._forward_hooks, layer._backward_hooks, layer._backward_pre_hooks):
            memo[id(hooks)] = OrderedDict()
    copy = deepcopy(network, memo)
    for layer in copy.modules():
        if inspect.isfunction(vars(layer).get("forward")) and type(layer).forward is not nn.Module.forward:
            del vars(layer)["forward"]  # it would call the original
        _freeze_statistics(layer)
    return copy


def _is_shared(hook: object) -> bool:
    return inspect.isroutine(hook) or isinstance(hook, partial)


def _freeze_statistics(layer: nn.Module) -> None:
    """Makes a BatchNorm normalize each sample by itself."""
    if is_batch_norm(layer) or "BatchNorm" in getattr(layer, "original_name", ""):  # that of TorchScript
        layer.eval()
    if isinstance(layer, BatchNorm) and layer.running_mean is None:
        vars(layer)["forward"] = torch.clone
