"""`attach`: trains the GAN of an ordinary PyTorch script over sites that keep their data.

gan             the object that scripts use, around the `loop` over `batches`
role            the interface of the roles below
start           the meeting before a run, in which trained networks replace untrained ones
checkpoints     what a rank saves by itself, into its `checkpoint_files`
site, g_node    the model parallel layout; `network` gives them their process groups
main_site       a rank 0 that is both, with its `hosted` generator
standby         the thread that answers validation while rank 0 is elsewhere
remote, served  the generator as a site sees it, and as the G-Node executes it; also `stand_ins` and `modes`
protocol        the requests of a site, and their decoder
sectors         the noise of `AttachedGan.randn`
discriminators  gossip between the sites
links           messages, made of `trees` of `tensors` in `codecs`
data_parallel   the data parallel layout; like gossip it keeps flat `weights`
advice          the bytes of both layouts, and the skew of the data
report          the progress lines of rank 0
watch           names the `habits` and `stalls` of scripts that go wrong in silence over sites
"""

from __future__ import annotations

import math
import os
import re
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Literal

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from dance.distributed.members import Members
from dance.gan.attached.advice import averaging_nbytes
from dance.gan.attached.batches import LoaderLengths
from dance.gan.attached.checkpoint_files import CheckpointFiles
from dance.gan.attached.checkpoints import Checkpoints
from dance.gan.attached.codecs import Codecs, Setting
from dance.gan.attached.data_parallel import Worker
from dance.gan.attached.g_node import GNode
from dance.gan.attached.gan import AttachedGan
from dance.gan.attached.habits import InputWatch
from dance.gan.attached.links import Links
from dance.gan.attached.main_site import MainSite
from dance.gan.attached.network import Network, init_default_group
from dance.gan.attached.role import AVERAGE_EVERY, LOG, MAIN, OTHER_LAYOUT, Position, Progress, Role, Side
from dance.gan.attached.site import Site, SiteOptions
from dance.gan.attached.start import Start, Status, meet
from dance.gan.attached.watch import ScriptWatch

__all__ = ["AttachedGan", "attach"]


def attach(
    generator: nn.Module | Sequence[nn.Module],
    discriminator: nn.Module | Sequence[nn.Module],
    g_optimizer: Optimizer | Sequence[Optimizer],
    d_optimizer: Optimizer | Sequence[Optimizer],
    *,
    layout: Literal["model-parallel", "data-parallel"] = "model-parallel",
    codec: Setting = "auto",
    every: int | None = None,
    weight: float | Literal["data"] = 1.0,
    noise_only: bool = False,
    members: Members | None = None,
    main_has_data: bool = False,
    checkpoints: str | os.PathLike[str] | None = None,
    extra_steps: int = 0,
) -> AttachedGan:
    """Trains a GAN over sites, in the script's own loop. Every rank calls it, just before that loop.

    It uses the default process group, or else forms one from the variables that torchrun and `dance join`
    set. A script that is started alone trains as it would without this call.

    Args:
        generator: The generator; in the data parallel layout also a list of several networks.
        discriminator: The discriminator, or a list of them.
        g_optimizer: The optimizer of the generator; in the data parallel layout also a list.
        d_optimizer: The optimizer of the discriminator, or a list of them.
        layout: "model-parallel": rank 0 is the G-Node, which alone holds the generator. The other ranks are
            sites, which get samples, return their gradients, and gossip their discriminators.
            "data-parallel": every rank with data trains a whole GAN, and local SGD averages them.
        codec: "auto" chooses by the measured links. A codec such as "int8" is used for every kind of tensor
            that tolerates it, and the coarsest safe codec for the others. A mapping sets codecs for the kinds
            "input", "sample", "image", "feedback", "discriminator" and "model", without that limit.
        every: The batches between two rounds of gossip (default 1) or of averaging (default 10). Sites
            that use `AttachedGan.randn` gossip only if it is given.
        weight: This site's share in the result, relative to the others; "data" is its number of samples.
        noise_only: The generator's only argument is standard normal noise, which the losses do not use. The
            first call of a batch then also fetches the later ones, with other noise, which saves round trips.
        members: The nodes of a run that drops lost sites and takes them back. By default they come from the
            environment, unless there is a process group already or torchrun has started the script.
        main_has_data: Rank 0 is a site too, and runs the body of the loop, as under DDP. In the data parallel
            layout it always is if it has a loader.
        checkpoints: A folder, shared or local, in which this rank saves after every epoch, every five
            minutes, and when the script fails or is stopped. A run resumes from it, at `AttachedGan.epoch`.
        extra_steps: In the data parallel layout, the most batches that a site trains on while a round waits
            for a slower site or link. They come in addition to the epoch's. Results then depend on timing.

    Returns:
        The object whose `AttachedGan.batches` wraps the loader.

    Raises:
        ValueError: An argument is invalid or does not suit the layout, or the ranks' settings differ.

    Example::

        gan = dance.gan.attach(generator, discriminator, g_optimizer, d_optimizer, main_has_data=True)
        for epoch in range(epochs):
            for batch in gan.batches(loader):
                ...
            if gan.is_main:
                torch.save(generator.state_dict(), "generator.pt")
    """
    g = _make_side("generator", generator, g_optimizer)
    d = _make_side("discriminator", discriminator, d_optimizer)
    _check_arguments(layout, every, weight)
    _check_extra_steps(extra_steps, layout)
    codecs = Codecs(codec)
    progress = Progress()
    is_remote = layout == "model-parallel"
    if is_remote:
        _check_one_generator(g, d)
    if members is None and not dist.is_initialized() and int(os.environ.get("WORLD_SIZE", "1")) > 1:
        if dist.is_torchelastic_launched():  # torchrun ends all ranks when one fails
            init_default_group()
        else:
            members = Members.from_env()
    is_alone = members is None and (not dist.is_initialized() or dist.get_world_size() == 1)
    rank = MAIN
    if not is_alone:
        rank = dist.get_rank() if members is None else members.node
    options = SiteOptions(
        every=every, noise_only=noise_only, main_has_data=bool(main_has_data) or not is_remote or is_alone
    )
    interval = every or (1 if is_remote else AVERAGE_EVERY)
    settings: dict[str, object] = {
        "layout": layout,
        "main_has_data": options.main_has_data,
        "codec": str(codecs),
        "every": interval,
        "extra_steps": extra_steps,
    }
    settings.update(_describe_tensors(g + d))

    role: Role
    with _naming_tensors(g, d):
        saver = None
        if checkpoints is not None:
            side = _select_trained(g, d, rank, options) if is_remote else g + d
            saver = Checkpoints(CheckpointFiles(checkpoints, rank), side, (g + d).optimizers, settings)
        status = _make_status(g, d, saver)
        lengths = None if is_alone else LoaderLengths(rank, members)
        start = Start(status.position, is_exact=False) if is_alone else meet(status, g, d, settings, members)
        resumed_discriminator = (
            d.state_dict() if is_remote and (status.d_steps or status.position.step) else None
        )
        if is_alone:
            role = Role(g + d, progress)
        elif is_remote:
            role = _start_model_parallel(g, d, progress, Network(members, settings), codecs, options=options)
        else:
            role = Worker(g, d, progress, members, codecs=codecs, every=interval, extra_steps=extra_steps)
    _resume(role, start, saver, resumed_discriminator, interval)

    if rank == MAIN and not is_alone:  # it may take no steps of its own, but schedulers run there, too
        warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler\.step\(\)` before")
    inputs = InputWatch(g.modules[0]) if is_remote and rank != MAIN else None
    # With members, our own messages may travel in the default group.
    watch = ScriptWatch(role, inputs, owns_default_group=members is None and not is_alone)
    resumed_batches = 0 if role.has_joined else start.position.batch
    return AttachedGan(
        role,
        rank,
        layout,
        weight,
        watch=watch,
        lengths=lengths,
        checkpoints=saver,
        resumed_batches=resumed_batches,
    )


def _describe_tensors(side: Side) -> dict[str, object]:
    settings: dict[str, object] = {"number of tensors": len(side.tensors())}
    for index, tensor in enumerate(side.tensors()):
        settings[f"tensor #{index}"] = f"{tuple(tensor.shape)} {tensor.dtype}"
    return settings


def _select_trained(g: Side, d: Side, rank: int, options: SiteOptions) -> Side:
    """Returns the networks that ``rank`` trains in the model parallel layout."""
    if rank != MAIN:
        return d
    return g + d if options.main_has_data else g


def _make_status(g: Side, d: Side, saver: Checkpoints | None) -> Status:
    g_writes = sum(parameter._version for parameter in g.trained())
    if saver is None:
        return Status(Position(), [], g.count_steps(), d.count_steps(), g_writes)
    return Status(saver.position, saver.exact_nodes, g.count_steps(), d.count_steps(), g_writes)


def _start_model_parallel(
    g: Side, d: Side, progress: Progress, network: Network, codecs: Codecs, *, options: SiteOptions
) -> Role:
    links = Links(network.node, codecs, progress, next(g.modules[0].parameters()).device)
    if network.node != MAIN:
        site = Site(g, d, progress, network, links, options=options)
        network.start(site)
        return site
    rival = partial(averaging_nbytes, g + d, codecs)
    role: GNode | MainSite
    if options.main_has_data:
        g_node = GNode(g, Progress(), network, links, rival)
        role = MainSite(g, d, progress, network, links, options=options, g_node=g_node)
    else:
        role = g_node = GNode(g, progress, network, links, rival)
        for module in d.modules:
            module.register_state_dict_pre_hook(_warn_untrained)  # type: ignore[no-untyped-call]
    with g_node.standby.pause():
        network.start(role)
    return role


def _resume(
    role: Role, start: Start, saver: Checkpoints | None, discriminator: dict[str, Any] | None, interval: int
) -> None:
    """Moves a new role to the ``start`` of the run, or to where the run is that it has joined."""
    progress = role.progress
    if not role.has_joined:
        progress.epoch = start.position.epoch
        progress.step = start.position.step
    elif saver is not None:
        if saver.position.step > progress.step + interval:
            role.close(failed=True)
            raise ValueError(
                f"attach: this rank has a checkpoint of step {saver.position.step}, but the others "
                f"began without it and are at step {progress.step}; stop them, and start all together"
            )
        progress.epoch = role.run_epoch
    if saver is not None:
        if isinstance(role, (GNode, MainSite)) and saver.position.step < progress.step - 1:
            LOG.warning(
                f"dance.gan: the generator was last saved at step {saver.position.step}; the run continues "
                f"at step {progress.step}, which the sites had reached"
            )
        saver.load_role(role, is_exact=start.is_exact)
    # A site that returns to gossiping peers is better off with their newer discriminator.
    keeps_discriminator = not start.is_exact and (role.sectors.is_used or not role.has_joined)
    if isinstance(role, Site) and discriminator is not None and keeps_discriminator:
        role.restore_discriminator(discriminator)


@contextmanager
def _naming_tensors(g: Side, d: Side) -> Iterator[None]:
    """Puts this rank's names of tensors into a refusal. Ranks compare by position, as names may differ."""
    names = {}
    for prefix, side in (("generator", g), ("discriminator", d)):
        for module in side.modules:
            for name, tensor in (*module.named_parameters(prefix), *module.named_buffers(prefix)):
                names[id(tensor)] = name
    labels = {f"tensor #{index}": names.get(id(tensor)) for index, tensor in enumerate((g + d).tensors())}
    try:
        yield
    except ValueError as error:
        if "tensor #" not in str(error):
            raise
        message = re.sub(r"tensor #\d+", lambda match: labels.get(match[0]) or match[0], str(error))
        raise ValueError(f"{message}. If a shape follows from the data, agree on one encoding") from None


def _to_list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, (list, tuple)) else [value]


def _unwrap(optimizer: Optimizer) -> Optimizer:
    """Returns the optimizer inside a wrapper of Accelerate or Lightning, which passes its steps on."""
    if type(optimizer).__module__.startswith(("accelerate.", "lightning", "pytorch_lightning.")):
        return getattr(optimizer, "optimizer", optimizer)
    return optimizer


def _make_side(name: str, modules: object, optimizers: object) -> Side:
    side = Side(_to_list(modules), [_unwrap(optimizer) for optimizer in _to_list(optimizers)])
    for values, kind in ((side.modules, nn.Module), (side.optimizers, Optimizer)):
        if not values or not all(isinstance(value, kind) for value in values):
            got = ", ".join(type(value).__name__ for value in values) or "nothing"
            raise ValueError(
                f"attach: expected a torch {kind.__name__} for the {name}, got {got}; the order is "
                "attach(generator, discriminator, g_optimizer, d_optimizer)"
            )
    parameter_ids = {id(parameter) for module in side.modules for parameter in module.parameters()}
    if not any(id(parameter) in parameter_ids for parameter in side.trained()):
        raise ValueError(
            f"attach: the optimizer of the {name} has none of its parameters; the order is "
            "attach(generator, discriminator, g_optimizer, d_optimizer)"
        )
    if any(nn.parameter.is_lazy(tensor) for tensor in side.tensors()):
        raise ValueError(f"attach: the {name} has lazy layers; call it once before attach")
    if any(isinstance(module, nn.parallel.DistributedDataParallel) for module in side.modules):
        raise ValueError(f"attach: the {name} is wrapped in DistributedDataParallel; leave the wrapper out")
    if any(isinstance(layer, nn.SyncBatchNorm) for layer in side.layers()):
        raise ValueError(f"attach: the {name} has SyncBatchNorm, which waits for all ranks; keep BatchNorm")
    return side


def _check_arguments(layout: str, every: int | None, weight: float | str) -> None:
    if layout not in ("model-parallel", "data-parallel"):
        raise ValueError(f'attach: expected layout "model-parallel" or "data-parallel", got {layout!r}')
    if every is not None and not (isinstance(every, int) and every >= 1):
        raise ValueError(f"attach: expected `every` to be a number of batches, at least 1, got {every!r}")
    if weight != "data" and (isinstance(weight, str) or not 0 < weight < math.inf):
        raise ValueError(f'attach: expected a weight above 0 or "data", got {weight!r}')


def _check_extra_steps(extra_steps: int, layout: str) -> None:
    if isinstance(extra_steps, bool) or not isinstance(extra_steps, int) or extra_steps < 0:
        raise ValueError(f"attach: expected extra_steps to be a number of batches, got {extra_steps!r}")
    if extra_steps and layout != "data-parallel":
        raise ValueError(f"attach: a site cannot take extra_steps without the generator; {OTHER_LAYOUT}")


def _check_one_generator(g: Side, d: Side) -> None:
    parameter_ids = {id(parameter) for parameter in g.modules[0].parameters()}
    trains_others = any(id(parameter) not in parameter_ids for parameter in g.trained())
    if len(g.modules) > 1 or len(g.optimizers) > 1 or trains_others:
        raise ValueError(
            "attach: the G-Node serves one generator with one optimizer, but this script trains a second "
            f"generator or an encoder with it; list them all as `generator`, and {OTHER_LAYOUT}"
        )
    if any(id(tensor) in parameter_ids for tensor in d.tensors()):
        raise ValueError(f"attach: the generator shares parameters with the discriminator; {OTHER_LAYOUT}")


def _warn_untrained(*_: Any) -> None:
    warnings.warn(
        "attach: the discriminator of the G-Node is never trained; save it at the sites, or save "
        "gan.state_dict() at every rank",
        stacklevel=3,
    )
