"""Checks the arguments of `attach`, and describes them so that ranks and checkpoints can be compared."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import TypedDict, cast, get_args

from torch import Tensor, nn
from torch.jit._script import RecursiveScriptModule
from torch.optim import Optimizer

from dance.base.read_text import add_error_context
from dance.base.records import Count, Positive, PositiveInt, convert
from dance.batch_norm.finding import is_batch_norm, is_scripted_norm
from dance.codecs.base import check_choice
from dance.gan.attached.base.model_set import ModelSet, list_head_norms
from dance.gan.attached.base.role import USE_DATA_PARALLEL
from dance.gan.attached.base.rules import DEFAULT_GOSSIP_EVERY, BatchNormSetting, Options, Rule
from dance.state.wrappers import takes_hooks, unwrap_optimizer

_ARGUMENT_ORDER = "the order is attach(generator, discriminator, g_optimizer, d_optimizer)"


def describe_settings(options: Options, models: ModelSet) -> dict[str, object]:
    """Returns the values that must be equal at all ranks, under the names that error messages show.

    Tensors are listed by position, because their names may differ between ranks.
    """
    settings: dict[str, object] = {
        "method": options.name,
        "pipeline": options.pipeline,
        "patience_s": options.patience_s,
        "layout": options.layout,
        "batch_norm": options.batch_norm,
        "without": " ".join(sorted(options.without)),
        "codec": str(options.codecs if options.gradient_codec is None else options.gradient_codec),
        "every": options.method.every if options.pipeline is None else options.every or DEFAULT_GOSSIP_EVERY,
        "extra_steps": options.extra_steps,
        "number of tensors": len(models.tensors()),
    }
    if options.graphs.topology is not None or options.must_average:
        settings["topology"] = str(options.graphs) or "hub"
    for index, tensor in enumerate(models.tensors()):
        settings[f"tensor #{index}"] = f"{tuple(tensor.shape)} {tensor.dtype}"
    return settings


@contextmanager
def name_tensors_in_errors(generators: ModelSet, discriminators: ModelSet) -> Iterator[None]:
    """Replaces labels such as "tensor #3" in a ValueError of the block by the tensors' local names."""
    names: dict[Tensor, str] = {}
    for prefix, models in (("generator", generators), ("discriminator", discriminators)):
        for module in models.modules:
            named_tensors = [*module.named_parameters(prefix), *module.named_buffers(prefix)]
            names |= {tensor: name for name, tensor in named_tensors}
    tensors = (generators + discriminators).tensors()
    labels = {f"tensor #{index}": names[tensor] for index, tensor in enumerate(tensors) if tensor in names}
    try:
        yield
    except ValueError as error:
        if "tensor #" not in str(error):
            raise
        message = re.sub(r"tensor #\d+", lambda match: labels.get(match[0], match[0]), str(error))
        raise ValueError(f"{message}. If a shape follows from the data, agree on one encoding") from None


def make_model_set(
    name: str, modules: nn.Module | Sequence[nn.Module], optimizers: Optimizer | Sequence[Optimizer]
) -> ModelSet:
    """Checks and bundles the arguments for the "generator" or the "discriminator", as ``name`` says."""
    plain_optimizers = [unwrap_optimizer(optimizer) for optimizer in _to_list(optimizers)]
    pairs = zip(plain_optimizers, _to_list(optimizers), strict=True)
    wrappers = {inner: outer for inner, outer in pairs if inner is not outer}
    models = ModelSet(_to_list(modules), plain_optimizers, wrappers)
    for values, expected in ((models.modules, nn.Module), (models.optimizers, Optimizer)):
        if not values or not all(isinstance(value, expected) for value in values):
            names = ", ".join(type(value).__name__ for value in values) or "nothing"
            raise ValueError(
                f"attach: expected a torch {expected.__name__} for the {name}, got {names}; {_ARGUMENT_ORDER}"
            )
    _check_models(name, models)
    return models


def _check_models(name: str, models: ModelSet) -> None:
    """Raises ValueError if the optimizers belong to other networks, or a layer cannot train over sites."""
    parameters = {parameter for module in models.modules for parameter in module.parameters()}
    if parameters.isdisjoint(models.trained_parameters()):
        raise ValueError(f"attach: the optimizer of the {name} has none of its parameters; {_ARGUMENT_ORDER}")
    if any(nn.parameter.is_lazy(tensor) for tensor in models.tensors()):
        raise ValueError(f"attach: the {name} has lazy layers; call it once before attach")
    if any(isinstance(module, nn.parallel.DistributedDataParallel) for module in models.modules):
        raise ValueError(f"attach: the {name} is wrapped in DistributedDataParallel; leave the wrapper out")
    if any(isinstance(layer, nn.SyncBatchNorm) for layer in models.layers()):
        raise ValueError(
            f"attach: the {name} has SyncBatchNorm, which waits for all ranks; keep BatchNorm, and for the "
            'same statistics pass method="synchronous" and batch_norm="exact"'
        )


def _to_list[T](value: T | Sequence[T]) -> list[T]:
    """Returns the items of a list or a tuple, and any other value as a list of one."""
    return list(value) if isinstance(value, (list, tuple)) else [cast(T, value)]


def check_can_share(options: Options, generators: ModelSet, discriminators: ModelSet) -> None:
    """Raises ValueError for an optimizer whose steps cannot be followed, or TorchScript at the G-Node."""
    for optimizer in (generators + discriminators).optimizers:
        if not takes_hooks(optimizer):
            raise ValueError(
                f"attach: the optimizer {type(optimizer).__name__} has not called Optimizer.__init__, so it "
                "takes no hooks; pass the optimizers inside of it, and keep stepping the wrapper"
            )
    # A traced generator takes hooks.
    if options.is_model_parallel and isinstance(generators.modules[0], RecursiveScriptModule):
        raise ValueError(
            "attach: the generator is TorchScript, whose calls cannot be sent to rank 0; wrap it in "
            f"nn.Sequential, or {USE_DATA_PARALLEL}"
        )


def parse_rules(without: Rule | Collection[Rule]) -> frozenset[Rule]:
    """Returns the rules that the argument ``without`` names. Raises ValueError for an unknown one."""
    rules = list(without) if isinstance(without, Collection) and not isinstance(without, str) else [without]
    for rule in rules:
        check_choice("attach", "without", rule, get_args(Rule.__value__))
    return frozenset(rules)


def add_batch_norms(
    options: Options, generators: ModelSet, discriminators: ModelSet, *, spares_replicas: bool
) -> Options:
    """Returns ``options`` with what the method needs to know of the BatchNorm layers at the sites."""
    is_model_parallel = options.is_model_parallel
    site_models = discriminators if is_model_parallel else generators + discriminators
    norms = site_models.list_batch_norms()
    unfrozen = set(site_models.list_unfrozen_parameters())
    head_norms = list_head_norms(discriminators) if is_model_parallel else []
    wrappers = [layer for layer in site_models.layers() if isinstance(layer, nn.DataParallel)]
    has_replicas = any(len(wrapper.device_ids) > 1 for wrapper in wrappers)
    return replace(
        options,
        has_batch_norm=bool(norms),
        has_discriminator_norms=any(is_batch_norm(x) or is_scripted_norm(x) for x in discriminators.layers()),
        has_unfrozen_norms=lambda: any(_is_unfrozen(norm, unfrozen) for norm in norms),
        has_generator_norms=not is_model_parallel and bool(generators.list_batch_norms()),
        has_head_norms=bool(head_norms),
        has_replicas=bool(norms) and has_replicas and spares_replicas and options.batch_norm == "auto",
    )


def _is_unfrozen(norm: nn.Module, unfrozen: set[Tensor]) -> bool:
    """A layer without parameters counts as unfrozen, since the script may change its mode at any time."""
    parameters = list(norm.parameters())
    return norm.training or not parameters or not unfrozen.isdisjoint(parameters)


class _Arguments(TypedDict):
    every: PositiveInt | None
    min_nodes: PositiveInt
    extra_steps: Count
    patience_s: Positive | None
    share_data: bool  # a text such as "no" must not count as consent


def check_options(options: Options, weight: float | str) -> None:
    """Raises ValueError if an argument of `attach` has an invalid value."""
    with add_error_context("attach: "):
        convert(vars(options), _Arguments)
    check_choice("attach", "batch_norm", options.batch_norm, get_args(BatchNormSetting.__value__))
    if weight != "data" and (isinstance(weight, str) or not 0 < weight < math.inf):
        raise ValueError(f'attach: expected a weight above 0 or "data", got {weight!r}')
    if options.await_hub and not options.has_checkpoints:
        raise ValueError("attach: await_hub=True needs checkpoints; pass checkpoints=FOLDER")


def check_one_generator(generators: ModelSet, discriminators: ModelSet) -> None:
    """Raises ValueError unless the generator is one self-contained network, as the G-Node requires."""
    parameters = set(generators.modules[0].parameters())
    trains_others = not parameters.issuperset(generators.trained_parameters())
    if len(generators.modules) > 1 or len(generators.optimizers) > 1 or trains_others:
        raise ValueError(
            "attach: the G-Node serves one generator with one optimizer, but this script trains a second "
            f"generator or an encoder with it; list them all as `generator`, and {USE_DATA_PARALLEL}"
        )
    if not parameters.isdisjoint(discriminators.tensors()):
        raise ValueError(
            f"attach: the generator shares parameters with the discriminator; {USE_DATA_PARALLEL}"
        )
