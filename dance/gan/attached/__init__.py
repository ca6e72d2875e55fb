"""`attach` trains the GAN of an ordinary PyTorch script over sites that keep their data.

Each rank with data counts as a site of its own, and rank 0 is the G-Node of the model parallel layout.

Terms:

- A *role* is the job of one rank in a layout, and the object that does its communication.
- An *epoch* is one loop over `AttachedGan.batches`, and the *body* is the script's code inside that loop.
- A *site weight* is a site's share in the result, and in the noise of `AttachedGan.randn`.
- A checkpoint is *exact* if the run resumes from it bit for bit.
- A *stand-in* is a tensor without values, which passes operations on to the G-Node.
- The *modes* of a request are the script's settings of the generator and its optimizer, such as ``eval()``.
- A site's *pace* is the number of batches that it trains on per counted step.

**Begin with `ac_gan/`**, the method that the README uses. The files at this level are what
a script calls: `attach`, then `builder`, `gan` and `loop`. These serve them:

    batches, launchers   an epoch's iterator with its length, and connecting the ranks
    step_watch           what precedes any optimizer step
    history, rescue      the record and the log of the steps, and a refused save at a server

Each of these imports only those below it:

    methods               the table of the values of ``method``
    ac_gan                the G-Node and the D-Nodes of the model parallel layout
    data_parallel         the sites that hold both networks
    saving                checkpoints
    diagnostics           refusals and warnings
    cluster               who takes part
    links                 messages as bytes, in codecs that suit the measured link
    coding                tensors as bytes, by their shapes
    base                  the settings of a run, and the script's networks and loaders
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Literal
from weakref import WeakKeyDictionary

from torch import nn
from torch.optim import Optimizer

from dance.bandwidth.link import LinksLike
from dance.base.spelling import choose_min_nodes
from dance.distributed.members import Members
from dance.gan.attached.ac_gan.stub import stand_ins
from dance.gan.attached.base import arguments
from dance.gan.attached.base.codecs import Setting
from dance.gan.attached.base.graphs import Graphs
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.rules import BatchNormSetting, Layout, Options, Rule
from dance.gan.attached.builder import RoleBuilder
from dance.gan.attached.cluster.groups import runs_alone
from dance.gan.attached.gan import AttachedGan
from dance.gan.attached.launchers import connect_from_environment
from dance.gan.attached.methods import MethodName, find_spec
from dance.topology import Topology

__all__ = ["AttachedGan", "attach"]

_STAGES: WeakKeyDictionary[AttachedGan, ModelSet] = WeakKeyDictionary()  # each with its generators


def attach(
    generator: nn.Module | Sequence[nn.Module],
    discriminator: nn.Module | Sequence[nn.Module],
    g_optimizer: Optimizer | Sequence[Optimizer],
    d_optimizer: Optimizer | Sequence[Optimizer],
    *,
    method: MethodName = "auto",
    pipeline: int | Literal["auto"] | None = None,
    layout: Layout | None = None,
    codec: Setting = "auto",
    links: LinksLike | None = None,
    every: int | None = None,
    topology: str | Topology | None = None,
    weight: float | Literal["data"] = 1.0,
    noise_only: bool = False,
    members: Members | None = None,
    main_has_data: bool = False,
    share_data: bool = False,
    checkpoints: str | os.PathLike[str] | None = None,
    extra_steps: int = 0,
    batch_norm: BatchNormSetting | Literal["all-nodes"] = "auto",
    without: Rule | Collection[Rule] = (),
    min_nodes: int | None = None,
    min_sites: int = 1,
    recompute: bool = False,
    patience_s: float | None = None,
    await_hub: bool | float = False,
    fill_links: bool = False,
    independent_samples: bool = False,
    check_inputs: Callable[..., object] | None = None,
) -> AttachedGan:
    """Trains a GAN over sites, in the script's own loop. Every rank calls it, just before that loop.

    It uses the default process group, or else forms one from the variables that torchrun and `dance join`
    set, which refuses the script's gathers. A script that is started alone trains as without this call.

    Args:
        generator: The generator; in the data parallel layout also a list of several networks.
        discriminator: The discriminator, or a list of them.
        g_optimizer: The optimizer of the generator; in the data parallel layout also a list.
        d_optimizer: The optimizer of the discriminator, or a list of them.
        method: "auto" is AC-GAN with ``pipeline="auto"``, or local SGD in the data parallel layout.
            "ac-gan" without a ``pipeline`` takes the paper's order of steps, in which the sites wait for each
            call of the generator and for the gossip. "synchronous" is data parallel, and each optimizer
            steps on the mean gradient of all sites. "md-gan", "fl-gan" and "gossip-gan" are the published
            baselines. One line in the log says what the method does.
        pipeline: By how many steps `AttachedGan.samples` requests samples ahead, so that sites, links and the
            hub work at the same time: a lag from 0 to 16, or "auto" for the least lag that pays on the
            measured links. A loop over `AttachedGan.batches` has no lag.
        layout: "model-parallel", the default: rank 0 is the hub, which alone holds the generator. The
            other ranks are sites, which get samples, return their gradients, and share their discriminators.
            "data-parallel": every rank with data trains a whole GAN, and local SGD averages them.
        codec: "auto" chooses by the measured links. A codec such as "int8" is used for every kind of tensor
            that tolerates it, and the coarsest safe codec for the others. A mapping sets codecs for the kinds
            "input", "sample", "image", "feedback", "discriminator", "model" and "swap", without that limit.
            A `dance.policy.Policy` chooses for each message, of all kinds or of one in a mapping; "auto" is
            `Adaptive`. Neither a policy nor a codec in Python is limited.
            "synchronous" takes one codec for its gradients, which may also be "lowrank" or "lowrank:bits=1".
        links: Emulates each rank's access link, for experiments on one machine: "10mbit,5ms" (rate, delay),
            "10mbit/50mbit" (up, down), "steps:10,0.5@30s" or another text of `dance.bandwidth.parse_links`,
            a trace's file, or a `dance.bandwidth.Trace`. A trace begins when `attach` returns, and repeats.
            All messages of the method pass over it, and dance has to measure it.
        every: The steps in which each weight is gossiped once, or between two swaps or two rounds of plain
            averaging. By default it suits the links, the networks and their noise.
        topology: The graph of the gossip: a name of `dance.topology.named` such as "torus", or a `Topology`
            with a node for each site. By default AC-GAN has a ring, and "gossip-gan" random pairs. With
            "hub", rank 0 averages the discriminators of a pipeline, so that no site sees another's alone.
        weight: This site's share in the result, relative to the others; "data" is its number of samples.
            It counts in the feedback and the sectors, but not in the gossip.
        noise_only: The generator's only argument is standard normal noise, which the losses do not use. The
            first call of a batch then also fetches the later ones, with other noise, which saves round trips.
        members: The nodes of a run that drops lost sites and takes them back. By default they come from the
            environment, unless there is a process group already or torchrun has started the script.
        main_has_data: Makes rank 0 a site already here. It also becomes one if it passes a loader in its
            first epoch, so this is needed only if its data come later.
        share_data: This site agrees that rank 0 gets its real data as inputs of the generator, such as the
            source images of pix2pix. Otherwise a site of the model parallel layout raises ValueError before
            it sends them. Each site decides for itself.
        checkpoints: A folder, shared or local, in which this rank saves after every epoch, every five
            minutes, and when the script fails or is stopped. A run resumes from it, at `AttachedGan.epoch`.
        extra_steps: The most steps that the hub takes without a slow site. In the data parallel layout,
            the most batches that a site adds to the epoch's while a round waits. Results depend on timing.
        batch_norm: Whose batches a BatchNorm sees. "all-nodes", or its alias "all-sites": those of all sites.
            "exact": the same without the delay of offsets, for "synchronous" only. "local": the layer stays
            as it is. "auto" is "all-nodes", but spares discriminators that step by themselves; with plain
            noise these score each sample by itself. In the model parallel layout "all-nodes" concerns only
            the generator.
        without: The rules to turn off: "blending", "label_groups", "drift", "scaled_rates" and "untrained";
            "probe", the check whether a synchronous discriminator compares samples; and "closing_round", with
            which "fl-gan" and "gossip-gan" end each epoch. "moments" is off.
        min_nodes: The run saves and raises an error once fewer nodes with data than this are left.
        min_sites: An alias of ``min_nodes``.
        recompute: Rank 0 keeps no activations, and runs the generator again when the
            feedback arrives. Its memory then hardly grows with sites and lag, and the gradients are the same.
        patience_s: The others go on without a site that is so many seconds later than half
            of them, and it catches up by itself. Choose more than a step takes. Results depend on timing,
            and the script must call no collectives, since a site may skip whole epochs. Meanwhile gossip
            pauses; after a minute of silence the site counts as lost.
        await_hub: With ``checkpoints``, sites wait ten minutes for a rank 0 that was killed.
            This option lets them also wait for one whose script has raised an error, or was interrupted.
            A number also sets the seconds of that wait.
        fill_links: With `AttachedGan.match`, images take as many bits as cross each link in
            the time that the lag hides. Otherwise they use an eighth of a step. Rank 0's value counts.
        independent_samples: Declares that a sample depends only on its own row of the
            generator's inputs, and that a pass changes no weight. Rank 0 then runs the batches of all sites
            as one, which is faster. dance does not check the claim. Rank 0's value counts.
        check_inputs: Rank 0 calls it before each pass of training, with a site's rank and
            then that site's inputs. If it raises an error, the pass is left out, and that site raises it.

    Returns:
        The object whose `AttachedGan.samples` or `AttachedGan.batches` wraps the loader.

    Raises:
        ValueError: An argument is invalid or does not suit the layout, or the ranks' settings differ.
        RunEndedError: The other ranks have ended the run.

    Example::

        gan = dance.gan.attach(generator, discriminator, g_optimizer, d_optimizer)
        for epoch in range(epochs):
            for real, fake in gan.samples(loader, inputs=lambda real: gan.randn(len(real), 64)):
                ...
            if gan.is_main:
                torch.save(generator.state_dict(), "generator.pt")
    """
    generators = arguments.make_model_set("generator", generator, g_optimizer)
    discriminators = arguments.make_model_set("discriminator", discriminator, d_optimizer)
    spec, pipeline = find_spec(method, layout, pipeline)
    codecs, gradient_codec = spec.parse_codec(codec)
    options = Options(
        name=spec.name,
        layout=spec.layout,
        resolve=spec.resolve,
        codecs=codecs,
        gradient_codec=gradient_codec,
        graphs=Graphs(None if topology == "hub" else topology),
        pipeline=pipeline,
        every=every,
        batch_norm="all-sites" if batch_norm == "all-nodes" else batch_norm,
        without=arguments.parse_rules(without),
        noise_only=noise_only,
        main_has_data=bool(main_has_data) or spec.layout == "data-parallel",
        extra_steps=extra_steps,
        min_nodes=choose_min_nodes(min_nodes, "min_sites", min_sites),
        recompute=recompute,
        patience_s=patience_s,
        fill_links=fill_links,
        independent_samples=independent_samples,
        check_inputs=check_inputs,
        await_hub=bool(await_hub),
        wait_s=None if isinstance(await_hub, bool) else await_hub,
        share_data=share_data,
        has_checkpoints=checkpoints is not None,
        may_average=method != spec.name
        and (every, topology, extra_steps, patience_s) == (None, None, 0, None),
        must_average=topology == "hub",
    )
    arguments.check_options(options, weight)
    spec.check(options)
    if options.is_model_parallel:
        arguments.check_one_generator(generators, discriminators)
    options = arguments.add_batch_norms(
        options, generators, discriminators, spares_replicas=spec.spares_replicas
    )
    _end_earlier_stages(generators)
    if members is None:
        # The result stays None unless the run is fault-tolerant.
        members = connect_from_environment(checkpoints)
    if runs_alone(members):
        options = replace(options, resolve=None, main_has_data=True)
    else:
        arguments.check_can_share(options, generators, discriminators)
    builder = RoleBuilder(spec, generators, discriminators, options, members, links)
    gan = AttachedGan(builder.build(checkpoints), builder, weight)
    _STAGES[gan] = generators
    return gan


def _end_earlier_stages(generators: ModelSet) -> None:
    """Closes the GANs that train a part of ``generators``, and makes a remote generator a plain one again."""
    tensors = set(generators.tensors())
    for gan, earlier_generators in list(_STAGES.items()):
        if not tensors.isdisjoint(earlier_generators.trained_parameters()):
            gan.close()
    for tensor in generators.tensors():
        stand_ins.release(tensor)
