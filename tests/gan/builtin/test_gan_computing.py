"""The compute times, stragglers and links of simulated nodes, by groups of nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from dance.bandwidth import parse_links
from dance.bandwidth.link import parse_node_values
from dance.gan import RunConfig
from dance.gan.builtin.config.simulation import parse_computing
from dance.gan.builtin.config.validation import validate


def test_clauses_name_groups_of_nodes(tmp_path: Path) -> None:
    text = "a; 0: b; 1,3-4 : c=1; 4- : d{node}"
    expected = {0: "b", 1: "c=1", 2: "a", 3: "c=1", 4: "d4", 5: "d5"}
    assert parse_node_values(text, 6, str) == expected
    assert parse_node_values("2: markov:20,2@10s", 4, str) == {2: "markov:20,2@10s"}
    file = tmp_path / "nodes.txt"
    file.write_text("a   # everybody\n\n0: b\n1,3-4: c=1\n4-: d{node}\n")
    assert parse_node_values(f"@{file}", 6, str) == expected
    made = parse_node_values("x; 1: y", 3, lambda value: [value])
    assert made[0] is made[2]
    for bad, match in (("6: a", "nodes 0 to 5"), ("4-2: a", "nodes 0 to 5"), (" ; ", "no value")):
        with pytest.raises(ValueError, match=match):
            parse_node_values(bad, 6, str)
    with pytest.raises(ValueError, match="cannot be read"):
        parse_node_values("@no-such-file", 6, str)


def test_links_of_groups() -> None:
    links = parse_links("10mbit,5ms; 0: 1gbit; 2-: cellular:20,seed={node}", 4)
    assert [links.of(node).rate_mbps for node in (0, 1)] == [1000.0, 10.0]
    assert [links.of(node).delay_s for node in (0, 1)] == [0.0, 0.005]
    assert links.of(2).trace is not None
    assert links.of(2).received_s(0.0, 10**7) != links.of(3).received_s(0.0, 10**7)
    assert parse_links("1: 1mbit", 3).of(0).rate_mbps == float("inf")


def test_times_follow_their_distributions() -> None:
    """Means of n draws within 5 standard errors: of a lognormal factor of mean 1, sqrt((e^(s^2) - 1) / n)."""
    spread, count = 0.5, 4000
    bound = 5 * ((2.718281828 ** (spread * spread) - 1) / count) ** 0.5
    plain = parse_computing("20ms", None, 2, 0)
    assert plain is not None
    assert {plain.seconds(node, r) for node in (0, 1) for r in range(5)} == {0.02}
    over_nodes = parse_computing(f"20ms,spread={spread}", None, count, 0)
    over_rounds = parse_computing(f"20ms,jitter={spread}", None, 1, 0)
    assert over_nodes is not None
    assert over_rounds is not None
    for times in (
        [over_nodes.seconds(node, 3) for node in range(count)],
        [over_rounds.seconds(0, r) for r in range(count)],
    ):
        assert sum(times) / count == pytest.approx(0.02, rel=bound)
        assert len(set(times)) == count
    assert over_nodes.seconds(7, 1) == over_nodes.seconds(7, 2)
    slow = parse_computing("1s", "0.1x5; 0: 0x1", 2, 0)
    assert slow is not None
    found = [slow.seconds(1, r) for r in range(count)]
    assert set(found) == {1.0, 5.0}
    assert found.count(5.0) / count == pytest.approx(0.1, abs=5 * (0.1 * 0.9 / count) ** 0.5)
    assert {slow.seconds(0, r) for r in range(200)} == {1.0}
    other = parse_computing("1s", "0.1x5", 2, 1)
    assert other is not None
    assert [other.seconds(1, r) for r in range(count)] != found


@pytest.mark.parametrize(
    ("compute", "stragglers"),
    [
        ("fast", None),
        ("20ms,width=1", None),
        ("20ms,spread", None),
        ("20ms,spread=-1", None),
        ("20ms", "2x5"),
        ("20ms", "0.1x0.5"),
        ("20ms", "often"),
        ("9: 20ms", None),
        (None, "0.1x5"),
    ],
)
def test_bad_times_are_refused(compute: str | None, stragglers: str | None) -> None:
    with pytest.raises(ValueError, match=r"compute|stragglers|nodes"):
        parse_computing(compute, stragglers, 4, 0)


def test_a_run_of_real_nodes_takes_no_compute_times() -> None:
    validate(RunConfig(simulate=True, compute="20ms"))
    with pytest.raises(ValueError, match=r"compute: .*--simulate"):
        validate(RunConfig(compute="20ms"))
