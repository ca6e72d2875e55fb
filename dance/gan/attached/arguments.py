"""Checks the arguments of `attach`, and describes them so that ranks and checkpoints can be compared."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TypeVar, cast

from torch import nn
from torch.optim import Optimizer

from dance.gan.attached.codecs import Codecs
from dance.gan.attached.model_set import ModelSet
from dance.gan.attached.role import AVERAGE_EVERY, USE_DATA_PARALLEL
from dance.gan.attached.sector_marks import SectorKind

_ARGUMENT_ORDER = "the order is attach(generator, discriminator, g_optimizer, d_optimizer)"
_T = TypeVar("_T")


@dataclass(frozen=True, kw_only=True)
class Options:
    """The options of `attach` that the layouts need; its docstring explains them."""

    layout: str
    codecs: Codecs
    every: int | None
    noise_only: bool
    main_has_data: bool  # always True in the data parallel layout, and in a process that runs alone
    extra_steps: int
    sectors: SectorKind | None = None

    @property
    def is_model_parallel(self) -> bool:
        return self.layout == "model-parallel"

    @property
    def steps_per_round(self) -> int:
        """The steps between two exchanges of weights: ``every``, or the default of the layout."""
        if self.every is not None:
            return self.every
        return 1 if self.is_model_parallel else AVERAGE_EVERY

    @property
    def max_lead_steps(self) -> int:
        """The steps by which a rank of the same run may be ahead of the others."""
        return self.steps_per_round + (self.extra_steps if self.is_model_parallel else 0)


def describe_settings(options: Options, models: ModelSet) -> dict[str, object]:
    """Returns the values that must be equal at all ranks, under the names that error messages show.

    Tensors are listed by position, because their names may differ between ranks.
    """
    settings: dict[str, object] = {
        "layout": options.layout,
        "main_has_data": options.main_has_data,
        "codec": str(options.codecs),
        "every": options.steps_per_round,
        "extra_steps": options.extra_steps,
        "number of tensors": len(models.tensors()),
    }
    for index, tensor in enumerate(models.tensors()):
        settings[f"tensor #{index}"] = f"{tuple(tensor.shape)} {tensor.dtype}"
    return settings


@contextmanager
def name_tensors_in_errors(generators: ModelSet, discriminators: ModelSet) -> Iterator[None]:
    """Replaces labels such as "tensor #3" in a ValueError of the block by the tensors' local names."""
    names_by_id = _name_tensors(generators, "generator") | _name_tensors(discriminators, "discriminator")
    names_by_label = {}
    for index, tensor in enumerate((generators + discriminators).tensors()):
        if id(tensor) in names_by_id:
            names_by_label[f"tensor #{index}"] = names_by_id[id(tensor)]

    def replace_label(match: re.Match[str]) -> str:
        label = match.group()
        return names_by_label.get(label, label)

    try:
        yield
    except ValueError as error:
        if "tensor #" not in str(error):
            raise
        message = re.sub(r"tensor #\d+", replace_label, str(error))
        raise ValueError(f"{message}. If a shape follows from the data, agree on one encoding") from None


def _name_tensors(models: ModelSet, prefix: str) -> dict[int, str]:
    """Returns the names of all parameters and buffers, by the `id` of the tensor."""
    names = {}
    for module in models.modules:
        for name, tensor in (*module.named_parameters(prefix), *module.named_buffers(prefix)):
            names[id(tensor)] = name
    return names


def make_model_set(
    name: str, modules: nn.Module | Sequence[nn.Module], optimizers: Optimizer | Sequence[Optimizer]
) -> ModelSet:
    """Checks and bundles the arguments for the "generator" or the "discriminator", as ``name`` says."""
    plain_optimizers = [unwrap_optimizer(optimizer) for optimizer in _to_list(optimizers)]
    models = ModelSet(_to_list(modules), plain_optimizers)
    _check_types(name, models.modules, nn.Module)
    _check_types(name, models.optimizers, Optimizer)
    _check_models(name, models)
    return models


def _check_types(name: str, values: Sequence[object], expected_type: type) -> None:
    """Raises ValueError unless there is at least one value, and all are of ``expected_type``."""
    if values and all(isinstance(value, expected_type) for value in values):
        return
    type_names = "nothing"
    if values:
        type_names = ", ".join(type(value).__name__ for value in values)
    raise ValueError(
        f"attach: expected a torch {expected_type.__name__} for the {name}, got {type_names}; "
        f"{_ARGUMENT_ORDER}"
    )


def _check_models(name: str, models: ModelSet) -> None:
    """Raises ValueError if the optimizers belong to other networks, or a layer cannot train over sites."""
    parameter_ids: set[int] = set()
    for module in models.modules:
        parameter_ids.update(id(parameter) for parameter in module.parameters())
    if not any(id(parameter) in parameter_ids for parameter in models.trained_parameters()):
        raise ValueError(f"attach: the optimizer of the {name} has none of its parameters; {_ARGUMENT_ORDER}")
    if any(nn.parameter.is_lazy(tensor) for tensor in models.tensors()):
        raise ValueError(f"attach: the {name} has lazy layers; call it once before attach")
    if any(isinstance(module, nn.parallel.DistributedDataParallel) for module in models.modules):
        raise ValueError(f"attach: the {name} is wrapped in DistributedDataParallel; leave the wrapper out")
    if any(isinstance(layer, nn.SyncBatchNorm) for layer in models.layers()):
        raise ValueError(f"attach: the {name} has SyncBatchNorm, which waits for all ranks; keep BatchNorm")


def _to_list(value: _T | Sequence[_T]) -> list[_T]:
    """Returns the items of a list or a tuple, and any other value as a list of one."""
    if isinstance(value, (list, tuple)):
        return list(value)
    return [cast(_T, value)]


def unwrap_optimizer(optimizer: Optimizer) -> Optimizer:
    """Returns the optimizer inside a wrapper of Accelerate or Lightning, which passes its steps on."""
    if type(optimizer).__module__.startswith(("accelerate.", "lightning", "pytorch_lightning.")):
        return getattr(optimizer, "optimizer", optimizer)
    return optimizer


def check_arguments(layout: str, every: int | None, weight: float | str) -> None:
    """Raises ValueError if one of these arguments of `attach` has an invalid value."""
    if layout not in ("model-parallel", "data-parallel"):
        raise ValueError(f'attach: expected layout "model-parallel" or "data-parallel", got {layout!r}')
    if every is not None and not (isinstance(every, int) and every >= 1):
        raise ValueError(f"attach: expected `every` to be a number of batches, at least 1, got {every!r}")
    if weight != "data" and (isinstance(weight, str) or not 0 < weight < math.inf):
        raise ValueError(f'attach: expected a weight above 0 or "data", got {weight!r}')


def check_sectors(sectors: str | None) -> None:
    """Raises ValueError unless ``sectors`` is a kind of sectors, or None."""
    if sectors not in (None, "directions", "halves"):
        raise ValueError(f'attach: expected sectors "directions", "halves" or None, got {sectors!r}')


def check_extra_steps(extra_steps: int) -> None:
    """Raises ValueError unless ``extra_steps`` is a count."""
    if isinstance(extra_steps, bool) or not isinstance(extra_steps, int) or extra_steps < 0:
        raise ValueError(f"attach: expected extra_steps to be a number of batches, got {extra_steps!r}")


def check_one_generator(generators: ModelSet, discriminators: ModelSet) -> None:
    """Raises ValueError unless the generator is one self-contained network, as the G-Node requires."""
    parameter_ids = {id(parameter) for parameter in generators.modules[0].parameters()}
    trains_others = any(id(parameter) not in parameter_ids for parameter in generators.trained_parameters())
    if len(generators.modules) > 1 or len(generators.optimizers) > 1 or trains_others:
        raise ValueError(
            "attach: the G-Node serves one generator with one optimizer, but this script trains a second "
            f"generator or an encoder with it; list them all as `generator`, and {USE_DATA_PARALLEL}"
        )
    if any(id(tensor) in parameter_ids for tensor in discriminators.tensors()):
        raise ValueError(
            f"attach: the generator shares parameters with the discriminator; {USE_DATA_PARALLEL}"
        )
