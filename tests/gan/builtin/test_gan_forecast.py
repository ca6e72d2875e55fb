"""The forecast by which the hub chooses recipes: closed forms, what it learns of a run, and how that ends."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
from tiny_gan import BASE, parts

import dance
from dance.bandwidth import Link, LinkEstimate, Links
from dance.distributed.exchange import SimulatedExchange
from dance.gan import AcganConfig
from dance.gan.builtin.algorithms.acgan import ModelParallel
from dance.gan.builtin.algorithms.acgan.controller import DWELL, make_guide
from dance.gan.builtin.algorithms.acgan.forecast import Forecast, RoundTraffic
from dance.gan.builtin.algorithms.acgan.recipes import KINDS, ROUNDS, Recipe
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.data.node_data import NodeData

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("one_thread")]
TINY = replace(BASE, d_nodes=2, codec="auto", simulate=True)
IMAGE = 32  # elements of one of BASE's images
COMPUTE_S = 0.015  # of a round: at 10 Mbit/s uncompressed messages nearly pay
FINE = Recipe(gossip="none", period=1, image="none", feedback="none")
COARSE = Recipe(gossip="sign", period=4, image="int8", feedback="sign:block=image")


def link(mbps: float, latency_s: float = 0.0) -> LinkEstimate:
    return LinkEstimate(rate_mbps=mbps, latency_s=latency_s)


def forecast(num_workers: int = 4) -> Forecast:
    traffic = [
        RoundTraffic(down=3e6, up=1e6, messages=2.0),
        RoundTraffic(down=3e5, up=1e5, messages=1.25),
    ]
    return Forecast({FINE: 1.0, COARSE: 2.0}, traffic, num_workers)


# ---- the arithmetic ----------------------------------------------------------------------------------------


def test_a_round_is_what_the_clock_showed_and_others_differ_by_their_messages() -> None:
    found = forecast(num_workers=1)  # one D-Node waits for nobody: the queue is 1
    down, up = link(8.0, 0.01), link(2.0, 0.02)  # 1 and 0.25 MB a second
    assert not found.has_measurements
    # 3 MB down take 3 s, 1 MB up 4 s, and 2 x 0.03 s of latency; the coarse one 0.3, 0.4 and 1.25 x 0.03.
    found.begin(10, 100.0)
    found.note(30, 260.0, 0, down, up)  # 8 s a round, 0.94 more than the messages take
    assert found.has_measurements
    np.testing.assert_allclose(found.seconds_over(down, up), [8.0, 2 * (0.7375 + 0.94)], rtol=1e-12)
    # The other way round messages take 0.75 + 4 s, and so on.
    expected = [12.0 + 1.0 + 0.06 + 0.94, 2 * (1.2 + 0.1 + 0.0375 + 0.94)]
    np.testing.assert_allclose(found.seconds_over(link(2.0, 0.02), link(8.0, 0.01)), expected, rtol=1e-12)
    assert found.seconds_over(link(1e30), link(1e30)).argmin() == 0, "the rest alone: fewer rounds"


@pytest.mark.parametrize("queue", [1.0, 2.5, 4.0])
def test_a_hub_whose_link_all_share_is_found_out_once_messages_differ(queue: float) -> None:
    """Of four D-Nodes: from a fast hub to one that is no faster than they are."""
    found, way = forecast(), link(8.0)
    assert found.queue == 2.0, "sqrt(4) before anything is known"
    clock_s = 0.0
    found.begin(0, clock_s)
    for turn, used in enumerate([1, 1, 0, 0, 1]):  # 0.4 s of messages, or 4
        clock_s += 20 * (0.5 + queue * (0.4 if used else 4.0))
        found.note(20 * (turn + 1), clock_s, used, way, way)
    assert found.queue == pytest.approx(queue)
    expected = [0.5 + queue * 4.0, 2 * (0.5 + queue * 0.4)]
    np.testing.assert_allclose(found.seconds_over(way, way), expected, rtol=1e-9)


def test_the_queue_stays_within_what_is_possible_and_links_that_change_tell_it_too() -> None:
    for rounds_s, queue in (((1.0, 1.1), 1.0), ((1.0, 90.0), 4.0), ((2.0, 10.0), 8.0 / 3.6)):
        found = forecast()
        found.begin(0, 0.0)
        found.note(20, 20 * rounds_s[0], 1, link(8.0), link(8.0))
        found.note(40, 20 * sum(rounds_s), 1, link(0.8), link(0.8))  # the same messages take 4 s
        assert found.queue == pytest.approx(queue)


def test_one_long_stall_does_not_change_what_a_round_takes() -> None:
    found, fast = forecast(), link(1e9)
    found.begin(0, 0.0)
    for turn, clock_s in enumerate(
        [20.0, 40.0, 1000.0, 1020.0]
    ):  # 960 s among three times per second a round
        found.note(20 * (turn + 1), clock_s, 0, fast, fast)
    np.testing.assert_allclose(found.seconds_over(fast, fast), [1.0, 2.0], rtol=1e-6)


def test_messages_faster_than_expected_leave_no_negative_rest_and_a_new_clock_is_no_time() -> None:
    found = forecast(num_workers=1)
    found.begin(0, 50.0)
    found.note(20, 51.0, 0, link(8.0), link(8.0))
    np.testing.assert_allclose(found.seconds_over(link(8.0), link(8.0)), [4.0, 0.8])
    again = forecast()
    again.begin(0, 50.0)
    again.note(20, 3.0, 0, link(1e9), link(1e9))  # a process that resumed counts from its own start
    assert not again.has_measurements
    again.note(40, 23.0, 0, link(1e9), link(1e9))
    np.testing.assert_allclose(again.seconds_over(link(1e9), link(1e9)), [1.0, 2.0], rtol=1e-6)


def test_a_state_goes_on_and_that_of_a_node_that_measured_nothing_changes_nothing() -> None:
    found, way = forecast(), link(8.0)
    found.begin(0, 0.0)
    found.note(20, 30.0, 1, way, way)
    found.note(40, 150.0, 0, way, way)
    again = forecast()
    again.load_state_dict(found.state_dict())
    again.load_state_dict(forecast().state_dict())  # a D-Node's, which knows nothing
    for each in (found, again):
        each.note(60, 210.0, 1, way, way)
    assert again.state_dict() == found.state_dict()
    assert found.queue != 2.0
    np.testing.assert_array_equal(
        again.seconds_over(link(1.0), link(2.0)), found.seconds_over(link(1.0), link(2.0))
    )


def test_traffic_is_the_bytes_of_the_packets() -> None:
    theta = 1000
    texts = {"gossip": "auto", "image": "auto", "feedback": "auto"}
    found = make_guide(TINY, texts, IMAGE, theta)
    assert isinstance(found, Forecast)
    assert dict(zip(found.recipes, found.rounds.tolist(), strict=True)) == ROUNDS
    batch = TINY.batch_size * IMAGE
    for recipe, each in zip(found.recipes, found.traffic, strict=True):
        gossip, image, feedback = (
            dance.codec(getattr(recipe, kind).replace("image", str(IMAGE))).packet_nbytes(numel)
            for kind, numel in (("gossip", theta), ("image", batch), ("feedback", batch))
        )
        assert each.down == pytest.approx(image + gossip / recipe.period)
        assert each.up == pytest.approx(feedback + gossip / recipe.period)
        assert each.messages == pytest.approx(1 + 1 / recipe.period)


def test_recipes_that_differ_only_in_what_stays_as_it_is_are_one_that_needs_the_most_rounds() -> None:
    texts = {"gossip": "auto", "image": "fp16", "feedback": "auto"}
    found = make_guide(TINY, texts, IMAGE, 1000)
    assert isinstance(found, Forecast)
    known = [(each.gossip, each.feedback, each.period) for each in found.recipes]
    assert len(known) == len(set(known)) < len(ROUNDS)
    for recipe, rounds in zip(found.recipes, found.rounds, strict=True):
        same = [
            ROUNDS[each]
            for each in ROUNDS
            if (each.gossip, each.feedback, each.period) == (recipe.gossip, recipe.feedback, recipe.period)
        ]
        assert rounds == max(same)
    for recipe, each in zip(found.recipes, found.traffic, strict=True):
        gossip = dance.codec(recipe.gossip).packet_nbytes(1000) / recipe.period
        assert each.down - gossip == pytest.approx(dance.codec("fp16").packet_nbytes(TINY.batch_size * IMAGE))


# ---- in a run ----------------------------------------------------------------------------------------------


def nodes_over(links: Links | None, config: RunConfig = TINY, compute_s: float = 0.0) -> ModelParallel:
    """`compute_s` is what the G-Node takes for a round; D-Nodes take no time."""
    validate(config)
    exchange = SimulatedExchange(config.num_nodes, links, lambda node, _: compute_s if node == 0 else 0.0)
    return ModelParallel(config, exchange, parts(config))


def run_rounds(nodes: ModelParallel, rounds: range | int) -> None:
    for r in rounds if isinstance(rounds, range) else range(rounds):
        nodes.round(r)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("down_mbps", "up_mbps", "compute_s", "hub_mbps"),
    [
        (1000.0, 1000.0, 0.1, 1e6),  # nothing but computing: the fewest rounds
        (0.05, 0.05, 0.0, 1e6),  # nothing but bytes
        (0.05, 0.05, 10.0, 1e6),
        (0.02, 100.0, 0.1, 1e6),
        (100.0, 0.02, 0.1, 1e6),
        (1.0, 1.0, 0.02, 1.0),  # all through one link
        (0.2, 0.2, 0.02, 0.2),
    ],
)
@pytest.mark.exhaustive
def test_the_recipe_is_nearly_the_fastest_there_is(
    down_mbps: float, up_mbps: float, compute_s: float, hub_mbps: float
) -> None:
    """By the virtual clock of runs of each recipe: not by what a formula says that they take."""
    number = 6
    edge = Link(rate_mbps=up_mbps, down_mbps=down_mbps)  # of a D-Node: up is what it sends
    links = Links(default=edge, nodes={0: Link(rate_mbps=hub_mbps)})
    config = replace(TINY, d_nodes=number)
    nodes = nodes_over(links, config, compute_s)
    assert nodes.controller is not None
    run_rounds(nodes, 10 * DWELL + 1)
    seconds = {}
    for recipe, rounds in ROUNDS.items():
        changes = {f"{kind}_codec": getattr(recipe, kind) for kind in KINDS}
        fixed = replace(config, codec=None, acgan=AcganConfig(period=recipe.period), **changes)  # type: ignore[arg-type]
        alone = nodes_over(links, fixed, compute_s)
        run_rounds(alone, 60)
        seconds[recipe] = rounds * alone.network.exchange.elapsed_s(0)
    # Meters are a little unsure, rates are taken at their lower fifth, and 4 % are worth no change.
    assert seconds[nodes.controller.recipe] <= 1.1 * min(seconds.values())


def test_each_window_has_as_many_gossips_a_round_as_a_forecast_takes() -> None:
    assert {DWELL % recipe.period for recipe in ROUNDS} == {0}


def test_rates_down_and_up_are_not_mistaken_for_each_other() -> None:
    nodes = nodes_over(Links(default=Link(rate_mbps=2.0, down_mbps=50.0), nodes={0: Link(rate_mbps=1e6)}))
    run_rounds(nodes, DWELL + 1)
    assert nodes.controller is not None
    slowest = nodes.controller._slowest()
    assert slowest is not None
    assert slowest[0].rate_mbps == pytest.approx(50.0, rel=0.2)
    assert slowest[1].rate_mbps == pytest.approx(2.0, rel=0.2)


def test_the_first_decision_waits_for_a_measurement() -> None:
    """A run that goes on at a round at which recipes are due has no round behind it."""
    nodes = nodes_over(Links(default=Link(rate_mbps=1000.0), nodes={0: Link(rate_mbps=1e6)}), compute_s=0.5)
    assert nodes.controller is not None
    first = nodes.controller.recipe
    run_rounds(nodes, range(40 * DWELL, 41 * DWELL))
    assert nodes.controller.recipe == first
    nodes.round(41 * DWELL)
    assert nodes.controller.recipe != first, "nothing but computing: the fewest rounds"


def list_recipes(mbps: float, compute_s: float, *, simulate: bool) -> list[Recipe]:
    """Returns the recipe after each of five decisions. The links are simulated, whatever the config says."""
    links = Links(default=Link(rate_mbps=mbps), nodes={0: Link(rate_mbps=1e6)})
    nodes = nodes_over(links, replace(TINY, simulate=simulate), compute_s)
    nodes.round(0)
    recipes = []
    for window in range(5):
        run_rounds(nodes, range(window * DWELL + 1, (window + 1) * DWELL + 1))
        recipes.append(nodes.controller.recipe)
    return recipes


def test_the_hub_probes_from_a_lower_bound_and_returns_if_the_link_is_no_faster() -> None:
    *_, before, probe, after = list_recipes(10.0, COMPUTE_S, simulate=False)
    assert ROUNDS[probe] < ROUNDS[before]
    assert after == before


@pytest.mark.parametrize(("slowdown", "simulate"), [(1, True), (1000, False)])
def test_the_hub_does_not_probe_a_link_that_it_knows(slowdown: int, simulate: bool) -> None:
    *_, before, probe, _ = list_recipes(10.0 / slowdown, COMPUTE_S * slowdown, simulate=simulate)
    assert probe == before


def test_what_is_not_left_to_auto_stays() -> None:
    config = replace(TINY, codec=None, codecs={"gossip": "auto", "image": "fp16"})
    nodes = nodes_over(Links(default=Link(rate_mbps=0.05)), config)
    run_rounds(nodes, 2 * DWELL)
    assert nodes.controller is not None
    assert nodes.codecs(0)["image"] == "fp16"
    assert nodes.codecs(1)["feedback"].startswith("sign")
    assert nodes.codecs(1)["gossip"].split(":")[0] == nodes.controller.recipe.gossip


def test_points_in_the_plane_are_not_sent_in_int4() -> None:
    images = [NodeData(images=torch.zeros(20, 1, 1, 2))] * TINY.d_nodes
    nodes = ModelParallel(TINY, SimulatedExchange(3), images)
    assert nodes.controller is not None
    assert nodes.controller.recipe.image == "int4"
    nodes.round(0)
    assert nodes.codecs(0)["image"] == "int8:block=256"


def test_a_run_goes_on_with_what_it_knew() -> None:
    links = Links(default=Link(rate_mbps=1.0))
    first, again = nodes_over(links, compute_s=0.1), nodes_over(links, compute_s=0.1)
    run_rounds(first, 2 * DWELL + 3)
    for node in range(3):
        again.restore(node, *first.state(node))
    assert again.controller is not None
    assert first.controller is not None
    assert again.controller.recipe == first.controller.recipe
    assert again.controller.state_dict() == first.controller.state_dict()
    assert again.team.gossip is not None
    assert again.team.gossip.period == first.controller.recipe.period
    tensors, meta = first.state(0)
    with pytest.raises(ValueError, match="recipes: not those that the run began with"):
        again.restore(0, tensors, meta | {"controller": {"recipe": 0, "digest": 1, "forecast": None}})


@pytest.mark.parametrize(
    ("change", "follows"),
    [
        ({}, True),
        ({"codec": None, "codecs": {"gossip": "auto"}}, True),
        ({"round_ms": 50.0}, False),
        ({"codec": "sign"}, False),
        ({"codec": None, "codecs": {"image": "auto"}}, False),
        ({"topology": "ring"}, False),
        ({"d_nodes": 1}, False),
        ({"acgan": AcganConfig(aggregation="low-rank")}, False),
        ({"layout": "adaptive"}, False),
        ({"layout": "adaptive", "codecs": {"gossip": "auto"}}, True),
        ({"layout": "data-parallel"}, False),
        ({"algorithm": "md-gan"}, False),
    ],
)
def test_who_follows_recipes(change: dict[str, object], follows: bool) -> None:
    config = replace(TINY, **change)  # type: ignore[arg-type]
    validate(config)
    assert config.follows_recipes == follows


def test_a_period_of_ones_own_beside_auto_is_refused() -> None:
    config = replace(TINY, acgan=AcganConfig(period=3))
    with pytest.raises(ValueError, match=r"acgan.period: 3, .*--round-ms"):
        validate(config)
    validate(replace(config, round_ms=100.0))
