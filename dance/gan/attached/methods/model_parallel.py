"""Builds the G-Node and the D-Nodes of the methods whose sites wait for each call of the generator."""

from __future__ import annotations

from dance.gan.attached.base.role import MAIN_RANK, Role
from dance.gan.attached.d_node.node import Aggregation, DNode
from dance.gan.attached.g_node.node import GNode
from dance.gan.attached.links.peer_links import Links
from dance.gan.attached.main_site.node import MainSite
from dance.gan.attached.methods.spec import RankSetup
from dance.gan.attached.sharing.mean import MeanHub


def make_node(setup: RankSetup, aggregation: type[Aggregation]) -> Role:
    """Returns a connected `DNode`, or at rank 0 a `GNode` or a `MainSite`."""
    generators = setup.generators
    discriminators = setup.discriminators
    options = setup.options
    cluster = setup.cluster
    device = next(generators.modules[0].parameters()).device
    links = Links(cluster.node, options.codecs, setup.progress, device)
    if cluster.node != MAIN_RANK:
        d_node = DNode(
            generators,
            discriminators,
            setup.progress,
            cluster,
            links,
            options=options,
            aggregation=aggregation,
            constants=setup.constants,
        )
        cluster.start(d_node)
        return d_node

    g_node = GNode(
        generators,
        setup.progress,
        cluster,
        links,
        extra_steps=options.extra_steps,
        mean_hub=MeanHub(discriminators, main_has_data=False, extra_steps=options.extra_steps),
    )

    def add_site() -> MainSite:
        with g_node.standby.pause():
            g_node.admit_main(MeanHub(discriminators, main_has_data=True, extra_steps=options.extra_steps))
            return MainSite(
                generators,
                discriminators,
                cluster,
                links,
                options=options,
                aggregation=aggregation,
                constants=setup.constants,
                g_node=g_node,
            )

    g_node.add_site = add_site
    with g_node.standby.pause():  # its background thread must not use the links while they are set up
        role = add_site() if cluster.main_has_data else g_node
        cluster.start(role)
    return role
