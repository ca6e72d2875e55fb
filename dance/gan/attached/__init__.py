"""`attach`: trains the GAN of an ordinary PyTorch script over sites that keep their data.

gan             the object that scripts use: the loop over batches, state and statistics
role            the interface of the three roles below
site, g_node    the model parallel layout; `network` gives them their process groups
remote, served  the generator as a site sees it, and as the G-Node executes it; also `stand_ins` and `modes`
discriminators  gossip between the sites
links           messages, made of `trees` of `tensors` in `codecs`
data_parallel   the data parallel layout; like gossip it keeps flat `weights`
advice          the bytes of both layouts, and the skew of the data
"""

from __future__ import annotations

import hashlib
import math
import os
import warnings
from collections.abc import Sequence
from functools import partial
from typing import Any, Literal

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from dance.distributed.members import Members
from dance.distributed.toolkit import check_same
from dance.gan.attached.advice import averaging_nbytes
from dance.gan.attached.codecs import Codecs, Setting
from dance.gan.attached.data_parallel import Worker
from dance.gan.attached.g_node import GNode
from dance.gan.attached.gan import AttachedGan
from dance.gan.attached.links import Links
from dance.gan.attached.network import Network
from dance.gan.attached.role import AVERAGE_EVERY, MAIN, OTHER_LAYOUT, Progress, Role, Side
from dance.gan.attached.site import Site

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
        every: The batches between two rounds of gossip (default 1) or of averaging (default 10).
        weight: This site's share in the result, relative to the others; "data" is its number of samples.
        noise_only: The generator's only argument is standard normal noise, which the losses do not use. The
            first call of a batch then also fetches the later ones, with other noise, which saves round trips.
        members: The nodes of a run that drops lost sites and takes them back. By default they come from the
            environment, unless there is a process group already or torchrun has started the script.

    Returns:
        The object whose `AttachedGan.batches` wraps the loader.

    Raises:
        ValueError: An argument is invalid or does not suit the layout, or the ranks' settings differ.

    Example::

        gan = dance.gan.attach(generator, discriminator, g_optimizer, d_optimizer)
        for epoch in range(epochs):
            for batch in gan.batches(loader):
                ...
            if gan.is_main:
                torch.save(generator.state_dict(), "generator.pt")
    """
    g, d = _side("generator", generator, g_optimizer), _side("discriminator", discriminator, d_optimizer)
    _check_arguments(layout, every, weight)
    codecs, progress, is_remote = Codecs(codec), Progress(), layout == "model-parallel"
    every = every or (1 if is_remote else AVERAGE_EVERY)
    if is_remote:
        _check_one_generator(g, d)
    if members is None and not dist.is_initialized() and int(os.environ.get("WORLD_SIZE", "1")) > 1:
        if dist.is_torchelastic_launched():  # torchrun ends all ranks when one fails
            dist.init_process_group("gloo")
        else:
            members = Members.from_env()
    if members is None and (not dist.is_initialized() or dist.get_world_size() == 1):
        return AttachedGan(Role(g + d, progress), MAIN, layout, weight)
    shapes = hashlib.sha256(str([(each.shape, each.dtype) for each in (g + d).tensors()]).encode())
    settings = {"layout": layout, "codec": str(codecs), "every": every, "networks": shapes.hexdigest()[:12]}
    if members is None:
        check_same("attach", settings, None, g.trained()[0].device)
    rank = dist.get_rank() if members is None else members.node
    role: Role
    if not is_remote:
        role = Worker(g, d, progress, members, codecs=codecs, every=every)
    elif rank == MAIN:
        rival = partial(averaging_nbytes, g + d, codecs)
        role = GNode(g, progress, Network(members, settings), Links(rank, codecs, progress), rival)
        _warn_about_discriminators(d, sites=len(role.stats()["nodes"]) - 1)
    else:
        links = Links(rank, codecs, progress)
        role = Site(g, d, progress, Network(members, settings), links, every=every, noise_only=noise_only)
    if rank == MAIN:  # it takes no steps of its own, but the script's schedulers run there, too
        warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler\.step\(\)` before")
    return AttachedGan(role, rank, layout, weight)


def _side(name: str, modules: Any, optimizers: Any) -> Side:
    side = Side(*([*each] if isinstance(each, (list, tuple)) else [each] for each in (modules, optimizers)))
    for values, kind in ((side.modules, nn.Module), (side.optimizers, Optimizer)):
        if not values or not all(isinstance(each, kind) for each in values):
            got = ", ".join(type(each).__name__ for each in values) or "nothing"
            raise ValueError(
                f"attach: expected a torch {kind.__name__} for the {name}, got {got}; the order is "
                "attach(generator, discriminator, g_optimizer, d_optimizer)"
            )
    owned = {id(each) for module in side.modules for each in module.parameters()}
    if not any(id(each) in owned for each in side.trained()):
        raise ValueError(
            f"attach: the optimizer of the {name} has none of its parameters; the order is "
            "attach(generator, discriminator, g_optimizer, d_optimizer)"
        )
    if any(nn.parameter.is_lazy(each) for each in side.tensors()):
        raise ValueError(f"attach: the {name} has lazy layers; call it once before attach")
    if any(isinstance(each, nn.parallel.DistributedDataParallel) for each in side.modules):
        raise ValueError(f"attach: the {name} is wrapped in DistributedDataParallel; leave the wrapper out")
    if any(isinstance(each, nn.SyncBatchNorm) for module in side.modules for each in module.modules()):
        raise ValueError(f"attach: the {name} has SyncBatchNorm, which waits for all ranks; keep BatchNorm")
    return side


def _check_arguments(layout: str, every: int | None, weight: float | str) -> None:
    if layout not in ("model-parallel", "data-parallel"):
        raise ValueError(f'attach: expected layout "model-parallel" or "data-parallel", got {layout!r}')
    if every is not None and not (isinstance(every, int) and every >= 1):
        raise ValueError(f"attach: expected `every` to be a number of batches, at least 1, got {every!r}")
    if weight != "data" and (isinstance(weight, str) or not 0 < weight < math.inf):
        raise ValueError(f'attach: expected a weight above 0 or "data", got {weight!r}')


def _check_one_generator(g: Side, d: Side) -> None:
    owned = {id(each) for each in g.modules[0].parameters()}
    if len(g.modules) > 1 or len(g.optimizers) > 1 or any(id(each) not in owned for each in g.trained()):
        raise ValueError(
            "attach: the G-Node serves one generator with one optimizer, but this script trains a second "
            f"generator or an encoder with it; list them all as `generator`, and {OTHER_LAYOUT}"
        )
    if any(id(each) in owned for each in d.tensors()):
        raise ValueError(f"attach: the generator shares parameters with the discriminator; {OTHER_LAYOUT}")


def _warn_about_discriminators(d: Side, *, sites: int) -> None:
    layers = (each for module in d.modules for each in module.modules())
    if sites > 1 and any(isinstance(each, nn.modules.batchnorm._BatchNorm) for each in layers):
        warnings.warn(
            "attach: the discriminator has BatchNorm, which normalizes by one site's data and can ruin the "
            "samples if the sites' data differ; put torch.nn.GroupNorm in its place, or keep it and pass "
            'layout="data-parallel"',
            stacklevel=3,
        )
    for module in d.modules:
        module.register_state_dict_pre_hook(_warn_untrained)  # type: ignore[no-untyped-call]


def _warn_untrained(*_: Any) -> None:
    warnings.warn(
        "attach: the discriminator of the G-Node is never trained; save it at the sites, or save "
        "gan.state_dict() at every rank",
        stacklevel=3,
    )
