"""The methods of `attach`. Each is a row of `METHODS`, with functions for its rules and its roles."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal, get_args

from dance.batch_norm.finding import refuse_scripted_norms
from dance.codecs import Like
from dance.codecs.base import check_choice
from dance.distributed.exchange import Cadence
from dance.gan.attached.ac_gan.d_node import DNode
from dance.gan.attached.ac_gan.g_node import GNode
from dance.gan.attached.ac_gan.main_site import MainSite
from dance.gan.attached.ac_gan.sharing.base import Sharing
from dance.gan.attached.ac_gan.sharing.gossip import GossipBeforeFeedback, SlicedGossip
from dance.gan.attached.ac_gan.sharing.swap import Swap
from dance.gan.attached.base.codecs import Codecs, Setting
from dance.gan.attached.base.role import MAIN_RANK, Role
from dance.gan.attached.base.rules import (
    AVERAGE_EVERY,
    DEFAULT_GOSSIP_EVERY,
    MAX_LAG,
    RARE_GOSSIP_EVERY,
    BatchNormRule,
    Layout,
    Method,
    Options,
    Pipeline,
    SharingKind,
    describe_interval,
)
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.links.peer_links import Links
from dance.policy.base import Policy

# For the type checkers of users.
type MethodName = Literal["auto", "ac-gan", "synchronous", "md-gan", "fl-gan", "gossip-gan"]

_NEVER = 10**9  # steps
_TIMING_PERIOD = 7  # messages; a prime, so that steps with and without feedback are timed
_HUB_ARGUMENTS = ("recompute", "fill_links", "independent_samples", "check_inputs", "await_hub")
# The arguments that only some methods take, and what they need.
_NEEDS = {
    **dict.fromkeys(_HUB_ARGUMENTS, "the model parallel layout"),
    "pipeline": "the model parallel layout of AC-GAN",
    "patience_s": "the model parallel layout and a pipeline",
    "extra_steps": 'steps that do not wait for all sites, as those of method="auto"',
    "topology": 'gossip, as that of method="gossip-gan"',
    "every": 'steps without a mean of the gradients, as those of method="auto"',
    "noise_only": "a generator that is not at every site",
}
_ROUND_ARGUMENTS = ("every", "noise_only", "extra_steps")
_OFFSETS = ("auto", "local", "all-sites")


@dataclass(frozen=True)
class MethodSpec:
    """A method's rules and roles.

    Attributes:
        name: The argument ``method``.
        layout: Where the generator is.
        resolve: Takes the options, the `Method` of sites that share nothing, and whether the discriminators
            have offsets. It returns the rules of a run with several ranks.
        prepare: Runs before the ranks agree where the run resumes, and returns the function that then gives
            this rank its connected role.
        arguments: Those that it takes, of the ones that other methods refuse.
        batch_norms: The values of ``batch_norm`` that it takes.
        spares_replicas: Whether ``batch_norm="auto"`` leaves the layers within `nn.DataParallel` plain.
        has_portable_state: Whether other methods of its layout can continue from `AttachedGan.state_dict`.
    """

    name: str
    layout: Layout
    resolve: Callable[[Options, Method, bool], Method]
    prepare: Callable[[RankSetup], Callable[[], Role]]
    arguments: Collection[str]
    batch_norms: Collection[str] = _OFFSETS
    spares_replicas: bool = False
    has_portable_state: bool = True

    @property
    def averages_gradients(self) -> bool:
        return self.name == "synchronous"

    def parse_codec(self, codec: Setting) -> tuple[Codecs, Like | None]:
        """Returns the codecs for the kinds of tensors, and that for averaged gradients."""
        if not self.averages_gradients:
            return Codecs(codec), None
        if isinstance(codec, (Mapping, Policy)):
            raise ValueError(
                f'attach: method="synchronous" takes no mapping or policy, got codec={codec!r}; pass one '
                'codec, such as "auto", "lowrank:bits=1" or "none"'
            )
        return Codecs("auto"), codec

    def check(self, options: Options) -> None:
        """Raises ValueError if an option contradicts the method."""
        if options.must_average and (
            self.name != "ac-gan" or options.pipeline is None or not options.is_lock_step
        ):
            raise ValueError(
                'attach: topology="hub" needs AC-GAN with a pipeline, and without extra_steps or patience_s; '
                'pass pipeline=0, or a graph such as "ring"'
            )
        values = {**vars(options), "topology": options.graphs.topology}
        neutral_values = {"pipeline": 0 if self.name == "md-gan" else None, "every": 1}
        for name, need in _NEEDS.items():
            if name not in self.arguments and values[name] not in (None, neutral_values.get(name, False)):
                raise ValueError(
                    f'attach: {name}={values[name]!r} needs {need}; change method="{self.name}", or leave '
                    f"out {name}"
                )
        if options.batch_norm not in self.batch_norms:
            value = options.batch_norm.replace("sites", "nodes")
            raise ValueError(
                f'attach: method="{self.name}" cannot give batch_norm="{value}"; leave that out, or pass '
                'method="synchronous"'
            )
        if options.is_model_parallel and options.graphs.is_sequence:
            raise ValueError(
                f"attach: AC-GAN gossips with fixed neighbours, but those of {options.graphs.topology} "
                'change; pass a graph such as "exponential", or method="gossip-gan"'
            )

    def check_can_continue(self, saved_name: object) -> None:
        """Raises ValueError if a state of the method ``saved_name`` lacks what this one needs."""
        if any(spec.name == saved_name != self.name and not spec.has_portable_state for spec in METHODS):
            raise ValueError(
                f'attach: the state has the method "{saved_name}"; pass that method, or load only the '
                "networks and optimizers, before attach"
            )


def find_spec(name: str, layout: Layout | None, pipeline: Pipeline) -> tuple[MethodSpec, Pipeline]:
    """Returns the method that these arguments of `attach` select, and its pipeline."""
    specs = {spec.name: spec for spec in METHODS}
    check_choice("attach", "method", name, tuple(specs))
    if layout is not None:
        check_choice("attach", "layout", layout, get_args(Layout.__value__))
    if pipeline not in (None, "auto") and not (type(pipeline) is int and 0 <= pipeline <= MAX_LAG):
        raise ValueError(
            f'attach: expected pipeline to be "auto" or a lag of 0 to {MAX_LAG} steps, got {pipeline!r}'
        )
    if name == "auto" and layout != "data-parallel":
        return specs["ac-gan"], "auto" if pipeline is None else pipeline
    spec = _PAPERS_AC_GAN if name == "ac-gan" and pipeline is None else specs[name]
    if layout not in (None, spec.layout):
        raise ValueError(
            f'attach: method="{name}" has the layout "{spec.layout}", got {layout!r}; leave out the layout'
        )
    return spec, (pipeline or 0) if name == "md-gan" else pipeline


def _resolve_plainly(
    sharing: SharingKind, default_every: int, summary: str, options: Options, method: Method, _: bool
) -> Method:
    """The published methods leave the networks and optimizers as they are."""
    every = options.every or default_every
    untrained = sharing == "local-sgd" and "untrained" not in options.without
    summary = summary.format(describe_interval(every))
    return replace(method, sharing=sharing, every=every, summary=summary, untrained=untrained)


def _resolve_pipeline(options: Options, method: Method, _: bool) -> Method:
    lag = "a lag that follows the links" if options.pipeline == "auto" else f"a lag of {options.pipeline}"
    summary = f"gan.samples requests samples ahead with {lag}, and gets them from extrapolated weights; "
    if options.must_average:
        every = options.every or 1
        summary += f"the discriminators are averaged through rank 0 {describe_interval(every)}"
        return replace(method, sharing="mean", every=every, summary=summary)
    if options.may_average and method.sample_norms and options.batch_norm == "auto":
        summary += "the discriminators are averaged through rank 0, as often as the lag allows"
        if not options.has_head_norms:  # offsets come too late before a head
            method = replace(method, batch_norm="all-sites", sample_norms=False)
        return replace(method, sharing="mean", every=1, summary=summary)
    summary += "the discriminators gossip in slices, which arrive after their feedback"
    # BatchNorm hides from a discriminator which sector a batch is from. Only its own weights can then
    # hold what sets its site apart, and frequent mixing would erase that.
    is_site_specific = method.sectors is not None and options.has_unfrozen_norms()
    every = options.every or (RARE_GOSSIP_EVERY if is_site_specific else DEFAULT_GOSSIP_EVERY)
    if method.sectors == "halves":  # such discriminators have never been shared, and lie far apart
        every = options.every or _NEVER
    may_blend = options.batch_norm == "auto" and options.has_head_norms and "blending" not in options.without
    blending = may_blend and method.sectors == "directions"
    return replace(method, sharing="gossip", every=every, summary=summary, blending=blending)


def _resolve_local_sgd(options: Options, method: Method, has_offsets: bool) -> Method:
    """By default the BatchNorm layers of a new run's discriminators get no offsets, as in AC-GAN.

    Real and generated batches have different offsets. A discriminator that steps by itself learns to tell the
    two apart by these constants, instead of by the samples. On the mean gradient of all sites they cancel.
    """
    may_spare = options.has_batch_norm and options.batch_norm == "auto"
    spares = may_spare and not has_offsets
    corrects_steps = options.every is None
    details = ("discriminators keep the offsets with which they were saved",)
    return replace(
        _resolve_plainly("local-sgd", AVERAGE_EVERY, "both networks are averaged {}", options, method, False),
        batch_norm="local" if spares and not options.has_generator_norms else _choose_batch_norm(options),
        spares_discriminators=spares,
        drift=corrects_steps and "drift" not in options.without,
        scaled_rates=corrects_steps and "scaled_rates" not in options.without,
        details=details if may_spare and has_offsets else (),
    )


def _resolve_synchronous(options: Options, method: Method, _: bool) -> Method:
    summary = "each optimizer steps on the mean gradient of all sites"
    method = replace(method, sectors=None, sample_norms=False, batch_norm=_choose_batch_norm(options))
    return replace(method, sharing="gradients", every=1, summary=summary)


def _choose_batch_norm(options: Options) -> BatchNormRule:
    if not options.has_batch_norm:
        return "none"
    return "all-sites" if options.batch_norm == "auto" else options.batch_norm


def _prepare_node(sharing: type[Sharing], setup: RankSetup) -> Callable[[], Role]:
    return partial(_connect_node, sharing, setup)


def _connect_node(sharing: type[Sharing], setup: RankSetup) -> Role:
    # The link to a rank 0 with data carries both a report and gossip in each step.
    cadence = Cadence(window=2 * (setup.options.max_lag + 2), timing_period=_TIMING_PERIOD)
    links = Links(setup.cluster.node, setup.options.codecs, setup.progress, setup.generators.device, cadence)
    if setup.cluster.node != MAIN_RANK:
        d_node = DNode(setup, links, sharing)
        setup.cluster.start(d_node)
        return d_node
    g_node = GNode(setup, links)
    g_node.add_site = partial(MainSite, setup, links, sharing, g_node)
    with g_node.mailboxes.standby.pause():  # its thread must not use the links while they are set up
        role = MainSite(setup, links, sharing, g_node) if setup.cluster.main_has_data else g_node
        setup.cluster.start(role)
    return role


def _prepare_worker(setup: RankSetup) -> Callable[[], Role]:
    from dance.gan.attached.data_parallel import gossip, mean, worker  # AC-GAN does not load them

    options = setup.options
    if options.name == "auto" and options.batch_norm != "local":
        refuse_scripted_norms((setup.generators if options.batch_norm == "auto" else setup.models).layers())
    mixers: dict[str, type[mean.Mean | gossip.Gossip]] = {"fl-gan": mean.HubMean, "gossip-gan": gossip.Gossip}
    return partial(worker.Worker, setup, mixers.get(options.name, mean.Mean))


def _prepare_synchronous(setup: RankSetup) -> Callable[[], Role]:
    from dance.gan.attached.data_parallel.synchronous import SynchronousSite  # it loads lowrank

    if setup.options.batch_norm != "local":
        refuse_scripted_norms(setup.models.layers())
    return SynchronousSite(setup).connect


_PAPERS_AC_GAN = MethodSpec(
    "ac-gan",
    "model-parallel",
    partial(_resolve_plainly, "gossip", 1, "the discriminators gossip {}, before they give feedback"),
    partial(_prepare_node, GossipBeforeFeedback),
    arguments=(*_HUB_ARGUMENTS, "topology", "every", "noise_only"),
)
METHODS = [
    MethodSpec(
        "auto", "data-parallel", _resolve_local_sgd, _prepare_worker, _ROUND_ARGUMENTS, spares_replicas=True
    ),
    MethodSpec(
        "ac-gan",
        "model-parallel",
        _resolve_pipeline,
        partial(_prepare_node, SlicedGossip),
        _NEEDS,
        spares_replicas=True,
    ),
    MethodSpec(
        "synchronous",
        "data-parallel",
        _resolve_synchronous,
        _prepare_synchronous,
        arguments=(),
        batch_norms=(*_OFFSETS, "exact"),
        has_portable_state=False,  # local SGD would lack its own
    ),
    MethodSpec(  # Hardy, Le Merrer and Sericola 2019, like the next one
        "md-gan",
        "model-parallel",
        partial(
            _resolve_plainly,
            "swap",
            DEFAULT_GOSSIP_EVERY,
            "random pairs of sites swap their discriminators {}",
        ),
        partial(_prepare_node, Swap),
        arguments=(*_HUB_ARGUMENTS, *_ROUND_ARGUMENTS, "patience_s"),
    ),
    MethodSpec(
        "fl-gan",
        "data-parallel",
        partial(_resolve_plainly, "local-sgd", AVERAGE_EVERY, "the first rank averages both networks {}"),
        _prepare_worker,
        arguments=_ROUND_ARGUMENTS,
        batch_norms=("auto", "local"),
    ),
    MethodSpec(  # Hardy, Le Merrer and Sericola 2018
        "gossip-gan",
        "data-parallel",
        partial(
            _resolve_plainly,
            "gossip",
            AVERAGE_EVERY,
            "each site averages both networks with its neighbours {}",
        ),
        _prepare_worker,
        arguments=(*_ROUND_ARGUMENTS, "topology"),
        batch_norms=("auto", "local"),
        has_portable_state=False,  # the sites' networks differ
    ),
]
