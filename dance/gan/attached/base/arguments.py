"""Checks the arguments of `attach`, and describes them so that ranks and checkpoints can be compared."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TypedDict, TypeVar, cast, get_args

from torch import Tensor, nn
from torch.jit._script import RecursiveScriptModule
from torch.optim import Optimizer

from dance.base.read_text import add_error_context
from dance.base.records import Count, Positive, PositiveInt, convert
from dance.batch_norm.finding import is_batch_norm, is_scripted_norm
from dance.codecs import Like
from dance.gan.attached.base.codecs import Codecs
from dance.gan.attached.base.graphs import Graphs
from dance.gan.attached.base.model_set import ModelSet, list_head_norms
from dance.gan.attached.base.role import USE_DATA_PARALLEL
from dance.gan.attached.base.rules import (
    DEFAULT_GOSSIP_EVERY,
    MAX_LAG,
    Choice,
    Layout,
    Method,
    Rule,
    resolve_method,
)
from dance.gan.attached.base.sector_marks import SectorKind

_ARGUMENT_ORDER = "the order is attach(generator, discriminator, g_optimizer, d_optimizer)"
_T = TypeVar("_T")


@dataclass(frozen=True, kw_only=True)
class Options:
    """The options of `attach` that the layouts need; its docstring explains them."""

    choice: Choice
    codecs: Codecs
    gradient_codec: Like = "auto"  # the argument ``codec`` of the synchronous method, unparsed
    codec_text: str  # by which ranks compare that argument
    noise_only: bool
    main_has_data: bool  # as far as `attach` knows; always in the data parallel layout, and when alone
    extra_steps: int
    min_nodes: int = 1
    sectors: SectorKind | None = None
    recompute: bool = False
    patience_s: float | None = None
    fill_links: bool = False
    independent_samples: bool = False
    check_inputs: Callable[..., object] | None = None
    await_hub: bool = False
    wait_s: float | None = None  # for lost nodes to return, if the script has set it
    share_data: bool = False
    has_checkpoints: bool = False
    graphs: Graphs = Graphs()  # noqa: RUF009 - it is frozen

    @property
    def outlives_hub(self) -> bool:
        """Whether the sites wait for a restarted rank 0."""
        return self.has_checkpoints and self.is_model_parallel

    @property
    def is_lock_step(self) -> bool:
        """Whether each step waits for all sites."""
        return not self.extra_steps and self.patience_s is None

    @cached_property
    def method(self) -> Method:
        """The method before the first batch has shown which noise the script uses."""
        return resolve_method(self.choice)

    @property
    def layout(self) -> Layout:
        return self.choice.layout

    @property
    def every(self) -> int | None:
        return self.choice.every

    @property
    def is_model_parallel(self) -> bool:
        return self.layout == "model-parallel"

    @property
    def steps_per_round(self) -> int:
        """The steps between two exchanges of networks."""
        return self.method.every

    @property
    def max_lead_steps(self) -> int:
        """The steps by which a rank of the same run may be ahead of the others."""
        if self.is_model_parallel:
            return (MAX_LAG + 1) * (self.extra_steps + 1)
        return self.steps_per_round


def describe_settings(options: Options, models: ModelSet) -> dict[str, object]:
    """Returns the values that must be equal at all ranks, under the names that error messages show.

    Tensors are listed by position, because their names may differ between ranks.
    """
    choice = options.choice
    settings: dict[str, object] = {
        "method": choice.name,
        "pipeline": choice.pipeline,
        "patience_s": options.patience_s,
        "layout": choice.layout,
        "batch_norm": choice.batch_norm,
        "without": " ".join(sorted(choice.without)),
        "codec": options.codec_text,
        "every": options.steps_per_round if choice.pipeline is None else choice.every or DEFAULT_GOSSIP_EVERY,
        "extra_steps": options.extra_steps,
        "number of tensors": len(models.tensors()),
    }
    if options.graphs.topology is not None or choice.must_average:
        settings["topology"] = str(options.graphs) or "hub"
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
    pairs = zip(plain_optimizers, _to_list(optimizers), strict=True)
    wrappers = {inner: outer for inner, outer in pairs if inner is not outer}
    models = ModelSet(_to_list(modules), plain_optimizers, wrappers)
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


def check_no_sync_batch_norm(name: str, models: ModelSet, remedy: str) -> None:
    """Raises ValueError if the networks have a layer that communicates by itself."""
    if not any(isinstance(layer, nn.SyncBatchNorm) for layer in models.layers()):
        return
    raise ValueError(f"attach: the {name} has SyncBatchNorm, which waits for all ranks; {remedy}")


def check_scripted_generator(choice: Choice, generators: ModelSet) -> None:
    """Raises ValueError if the G-Node would have to serve TorchScript."""
    is_remote = choice.layout == "model-parallel"
    if is_remote and isinstance(generators.modules[0], RecursiveScriptModule):  # a traced one takes hooks
        raise ValueError(
            "attach: the generator is TorchScript, whose calls cannot be sent to rank 0; wrap it in "
            f"nn.Sequential, or {USE_DATA_PARALLEL}"
        )


def _to_list(value: _T | Sequence[_T]) -> list[_T]:
    """Returns the items of a list or a tuple, and any other value as a list of one."""
    if isinstance(value, (list, tuple)):
        return list(value)
    return [cast(_T, value)]


def unwrap_optimizer(optimizer: Optimizer) -> Optimizer:
    """Returns the optimizer inside a wrapper that passes its steps on.

    Those are the wrappers of Accelerate and Lightning, and any that takes no hooks, such as that of Opacus.
    """
    if type(optimizer).__module__.startswith(("accelerate.", "lightning", "pytorch_lightning.")):
        optimizer = getattr(optimizer, "optimizer", optimizer)
    if _takes_hooks(optimizer):
        return optimizer
    inner = {value for value in getattr(optimizer, "__dict__", {}).values() if isinstance(value, Optimizer)}
    is_wrapper = len(inner) == 1 and hasattr(optimizer, "param_groups")  # a scheduler has an optimizer, too
    return unwrap_optimizer(inner.pop()) if is_wrapper else optimizer


def _takes_hooks(optimizer: Optimizer) -> bool:
    """Many wrappers do not initialize their base class."""
    return hasattr(optimizer, "_optimizer_step_pre_hooks")


def check_optimizers_take_hooks(models: ModelSet) -> None:
    """Raises ValueError for an optimizer whose steps cannot be followed."""
    for optimizer in models.optimizers:
        if not _takes_hooks(optimizer):
            raise ValueError(
                f"attach: the optimizer {type(optimizer).__name__} has not called Optimizer.__init__, so it "
                "takes no hooks; pass the optimizers inside of it, and keep stepping the wrapper"
            )


def find_averaged_optimizer(optimizer: Optimizer, models: ModelSet) -> Optimizer:
    """Checks the argument of `AttachedGan.average_gradients`, and returns it without wrappers."""
    optimizer = unwrap_optimizer(optimizer)
    if optimizer not in models.optimizers:
        raise ValueError(
            f"attach: gan.average_gradients got a {type(optimizer).__name__} that attach has not got; pass "
            "one of the optimizers of the generator or the discriminator"
        )
    return optimizer


def check_one_of(name: str, value: object, values: Sequence[str]) -> None:
    if value not in values:
        listing = ", ".join(f'"{allowed}"' for allowed in values)
        raise ValueError(f"attach: expected {name} to be one of {listing}, got {value!r}")


def parse_rules(without: Rule | Collection[Rule]) -> frozenset[Rule]:
    """Returns the rules that the argument ``without`` names. Raises ValueError for an unknown one."""
    rules = list(without) if isinstance(without, Collection) and not isinstance(without, str) else [without]
    for rule in rules:
        check_one_of("each rule in `without`", rule, get_args(Rule))
    return frozenset(rules)


def add_batch_norms(choice: Choice, generators: ModelSet, discriminators: ModelSet) -> Choice:
    """Returns ``choice`` with what the method needs to know of the BatchNorm layers at the sites."""
    is_model_parallel = choice.layout == "model-parallel"
    site_models = discriminators if is_model_parallel else generators + discriminators
    norms = site_models.list_batch_norms()
    unfrozen = set(site_models.list_unfrozen_parameters())
    head_norms = list_head_norms(discriminators) if is_model_parallel else []
    wrappers = [layer for layer in site_models.layers() if isinstance(layer, nn.DataParallel)]
    has_replicas = any(len(wrapper.device_ids) > 1 for wrapper in wrappers)
    return replace(
        choice,
        has_batch_norm=bool(norms),
        has_discriminator_norms=any(is_batch_norm(x) or is_scripted_norm(x) for x in discriminators.layers()),
        has_unfrozen_norms=lambda: any(_is_unfrozen(norm, unfrozen) for norm in norms),
        has_generator_norms=not is_model_parallel and bool(generators.list_batch_norms()),
        has_head_norms=bool(head_norms),
        has_replicas=bool(norms) and has_replicas,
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
    sectors: SectorKind | None


def check_arguments(weight: float | str, **arguments: object) -> None:
    """Raises ValueError if one of these arguments of `attach` has an invalid value."""
    with add_error_context("attach: "):
        convert(arguments, _Arguments)
    if weight != "data" and (isinstance(weight, str) or not 0 < weight < math.inf):
        raise ValueError(f'attach: expected a weight above 0 or "data", got {weight!r}')


def check_min_nodes(options: Options, num_sites: int) -> None:
    """Raises ValueError if ``num_sites`` are too few for the run."""
    if num_sites < options.min_nodes:
        raise ValueError(
            f"attach: min_nodes is {options.min_nodes}, but the run has only {num_sites} sites; "
            "start more, or lower that number"
        )


def check_hub_options(options: Options) -> None:
    """Raises ValueError unless the options of a G-Node come with one."""
    names = ("recompute", "patience_s", "fill_links", "independent_samples", "check_inputs", "await_hub")
    values = {"pipeline": options.choice.pipeline} | {name: getattr(options, name) or None for name in names}
    for name, value in values.items():
        if value is not None and not options.is_model_parallel:
            raise ValueError(
                f"attach: {name}={value!r} needs the model parallel layout; leave it out, or leave out "
                "method and layout"
            )
    if options.await_hub and not options.has_checkpoints:
        raise ValueError("attach: await_hub=True needs checkpoints; pass checkpoints=FOLDER")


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
