"""Warns about results of the generator that are no outputs, and so never reach a site."""

from __future__ import annotations

from torch import nn

from dance.gan.attached.ac_gan.passes.forward_guards import has_graph, list_own_attributes
from dance.gan.attached.base.role import Notices

_CHECKED_PASSES = 8
_REMEDY = "If a loss needs that, return it from forward, or compute the loss in gan.add_generator_loss"


class SideOutputWatch:
    """Looks at the first training passes, and then ever more rarely."""

    def __init__(self, generator: nn.Module) -> None:
        self._generator = generator
        self._notices = Notices()
        self._num_passes = 0

    def check(self) -> None:
        self._num_passes += 1
        if self._num_passes > _CHECKED_PASSES and self._num_passes.bit_count() > 1:
            return
        for path, module in self._generator.named_modules(prefix="generator"):
            if module is not self._generator and module._forward_hooks:
                text = f"the forward hook of {path} runs only at rank 0, so no site gets what it collects"
                self._notices.log_once("hook", f"{text}. {_REMEDY}")
            for name, value in list_own_attributes(module):
                if has_graph(value) and not _is_derived_weight(module, name):
                    text = f"the attribute {path}.{name} gets a tensor with gradients, but only at rank 0"
                    self._notices.log_once("attribute", f"{text}. {_REMEDY}")


def _is_derived_weight(module: nn.Module, name: str) -> bool:
    """Weight norm, spectral norm and pruning compute "weight" from parameters such as "weight_orig"."""
    return any(other.startswith(f"{name}_") for other, _ in module.named_parameters(recurse=False))
