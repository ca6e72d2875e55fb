"""Builds the G-Node and the D-Nodes of the methods whose sites wait for each call of the generator."""

from __future__ import annotations

from dance.gan.attached.base.role import MAIN_RANK, Role
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.d_node.node import Aggregation, DNode
from dance.gan.attached.g_node.node import GNode
from dance.gan.attached.links.peer_links import Links
from dance.gan.attached.main_site.node import MainSite


def make_node(setup: RankSetup, aggregation: type[Aggregation]) -> Role:
    """Returns a connected `DNode`, or at rank 0 a `GNode` or a `MainSite`."""
    cluster = setup.cluster
    device = next(setup.generators.modules[0].parameters()).device
    links = Links(cluster.node, setup.options.codecs, setup.progress, device)
    if cluster.node != MAIN_RANK:
        d_node = DNode(setup, links, aggregation)
        cluster.start(d_node)
        return d_node

    g_node = GNode(setup, links)

    def add_site() -> MainSite:
        with g_node.standby.pause():
            g_node.admit_main()
            return MainSite(setup, links, aggregation, g_node)

    g_node.add_site = add_site
    with g_node.standby.pause():  # its background thread must not use the links while they are set up
        role = add_site() if cluster.main_has_data else g_node
        cluster.start(role)
    return role
