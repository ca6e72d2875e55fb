"""Simulated runs: against the engine in real processes, their clocks and bytes, and their checkpoints."""

from __future__ import annotations

import signal
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from processes import run_ranks
from tiny_gan import BASE, SHAPE, as_rank, name_nodes, noise_images
from torch import Tensor

import dance
from dance.bandwidth.units import BYTES_PER_MEGABIT
from dance.errors import NonFiniteError
from dance.gan import AcganConfig, FlganConfig, GossipganConfig, MdganConfig, RunConfig
from dance.gan.attached.saving.checkpoint_files import CheckpointFiles
from dance.gan.builtin.config.simulation import ABSORB, GENERATE
from dance.gan.builtin.models.build import build_discriminator
from dance.gan.builtin.models.weights import read_weights
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.run import train
from dance.policy import Policy, Send

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("one_thread")]

QUIET = replace(
    BASE,
    partition="folders",
    image_range=(-1, 1),
    evaluate_every=0,
    evaluate_images=16,
    rounds=11,
    simulate=True,
)
ADAPTIVE = AcganConfig(sync_period=2, switch_after=6, switch_above=-1e9)
# All have four nodes.
ROWS: dict[str, dict[str, Any]] = {
    "ac-gan": {},
    "rare mean": {"acgan": AcganConfig(period=3)},
    "ring": {"topology": "ring"},
    "sectors": {"acgan": AcganConfig(sectors=True)},
    "stackelberg f2a": {"g_nodes": 2, "acgan": AcganConfig(feedback_weights="f2a")},
    "adaptive": {"layout": "adaptive", "acgan": ADAPTIVE},
    "md-gan": {"algorithm": "md-gan", "mdgan": MdganConfig(period=2)},
    "centred md-gan in sectors": {"algorithm": "md-gan", "sectors": True, "centring": 0.5},
    "fl-gan": {"algorithm": "fl-gan", "flgan": FlganConfig(period=3)},
    "gossip-gan": {"algorithm": "gossip-gan", "d_nodes": 4, "gossipgan": GossipganConfig(period=3)},
}
SLOW = {
    "links": "1mbit/5mbit,20ms; 0: 50mbit; 2: markov:2,0.5@1s,seed={node}",
    "compute": "20ms,spread=0.5,jitter=0.2; 0: 5ms",
    "stragglers": "0.3x4",
}


def make_data(config: RunConfig, shape: tuple[int, ...] = SHAPE) -> dict[str, Any]:
    """The nodes differ in the number of their images, and in their brightness."""
    images = noise_images([20 + 5 * node for node in range(config.d_nodes)], shape)
    return name_nodes([own / 2 + 0.1 * node for node, own in enumerate(images)])


def train_in(folder: Path, config: RunConfig, **changes: Any) -> dict[str, Any]:
    """Returns the last line of metrics.jsonl, at node 0."""
    config = replace(config, out=str(folder), **changes)
    lines: list[dict[str, Any]] = [{}]
    train(config, data=make_data(config), on_evaluation=lines.append, named=changes)
    return lines[-1]


def read_generator(folder: Path) -> Tensor:
    """Returns its weights and their moving average."""
    tensors = checkpoint.load(checkpoint.find(folder), 0).tensors
    return torch.stack([tensors["w"], tensors["ema.average"]])


def make_exact(row: str) -> RunConfig:
    config = replace(QUIET, g_optimizer="sgd", d_optimizer="sgd", g_learning_rate=0.2, d_learning_rate=0.2)
    return replace(config, codec="none", **ROWS[row])


def begin_in_halves(folder: Path) -> None:
    """Leaves a run whose sectors are halves, as those of earlier releases are."""
    train_in(folder, make_exact("sectors"), rounds=2)
    for rank in range(QUIET.num_nodes):
        files = CheckpointFiles(next(folder.rglob("gan-step-*")).parent, rank)
        saved = files.read_newest()
        saved.sectors["is_halved"] = True
        files.write(saved)


def train_rows_at_rank(rank: int, folder: Path) -> None:
    with as_rank(rank, QUIET):
        for row in ROWS:
            train_in(folder / row, make_exact(row), simulate=False)
        train_in(folder / "resumed", make_exact("fl-gan"), simulate=False, resume=str(folder / "resumed"))
        train_in(folder / "halves", make_exact("sectors"), simulate=False, resume=str(folder / "halves"))


@pytest.mark.processes
def test_the_engine_agrees_without_compression_and_lag(tmp_path: Path) -> None:
    """Each of 11 rounds rounds weights below 1 a few times by 6e-8. The rows differ by far more."""
    train_in(tmp_path / "real" / "resumed", make_exact("fl-gan"), rounds=6)
    begin_in_halves(tmp_path / "real" / "halves")
    run_ranks(train_rows_at_rank, 4, tmp_path / "real")
    begin_in_halves(tmp_path / "halves")
    train_in(tmp_path / "halves", make_exact("sectors"), resume=str(tmp_path / "halves"))
    for row in ROWS:
        train_in(tmp_path / row, make_exact(row))
    simulated = {row: read_generator(tmp_path / row) for row in (*ROWS, "halves")}
    errors = {
        row: (read_generator(tmp_path / "real" / row) - simulated[row]).abs().max() for row in simulated
    }
    assert {row: error for row, error in errors.items() if not error < 2e-6} == {}
    rows = torch.stack(list(simulated.values())).flatten(1)
    assert torch.pdist(rows, p=torch.inf).min() > 2e-5
    resumed = read_generator(tmp_path / "real" / "resumed")  # by real processes, from a simulation
    torch.testing.assert_close(resumed, simulated["fl-gan"], rtol=0, atol=2e-6)


@pytest.mark.parametrize("row", [*ROWS, "gossip-gan in int4"])
def test_a_resumed_run_has_the_bits_clocks_and_bytes_of_a_whole_one(row: str, tmp_path: Path) -> None:
    """Rounds 5 and 7 are between two exchanges, and on both sides of the adaptive layout's switch."""
    settings = ROWS.get(row, {**ROWS["gossip-gan"], "codec": "int4"})
    config = replace(QUIET, **settings, **SLOW)
    whole = train_in(tmp_path / "whole", config)
    train_in(tmp_path / "split", config, rounds=5)
    for rounds in (7, 11):
        split = train_in(tmp_path / "split", config, resume=str(tmp_path / "split"), rounds=rounds)
    assert torch.equal(read_generator(tmp_path / "split"), read_generator(tmp_path / "whole"))
    for key in ("virtual_s", "bytes_sent_by_node", "d_loss"):
        assert split[key] == whole[key], key


def test_ctrl_c_saves_the_round_and_the_run_continues_exactly(tmp_path: Path) -> None:
    config = replace(QUIET, **ROWS["fl-gan"], evaluate_at=(4,))
    train_in(tmp_path / "whole", config)
    config = replace(config, out=str(tmp_path / "split"))
    result = train(config, data=make_data(config), on_evaluation=lambda _: signal.raise_signal(signal.SIGINT))
    assert (result.interrupted, result.rounds) == (True, 4)
    train_in(tmp_path / "split", config, resume=config.out)
    assert torch.equal(read_generator(tmp_path / "split"), read_generator(tmp_path / "whole"))


@pytest.mark.parametrize("row", ["ring", "gossip-gan"])
def test_a_run_resumes_with_more_nodes(row: str, tmp_path: Path) -> None:
    config = replace(QUIET, **ROWS[row], **SLOW)
    first = train_in(tmp_path, config, rounds=5)
    second = train_in(tmp_path, config, resume=str(tmp_path), d_nodes=5)
    assert len(second["bytes_sent_by_node"]) == 5 + config.has_hub
    assert second["virtual_s"] > first["virtual_s"]
    assert second["round"] == 11


@pytest.mark.parametrize("row", ["ac-gan", "md-gan", "fl-gan"])
def test_links_and_times_change_clocks_and_no_bits(row: str, tmp_path: Path) -> None:
    config = replace(QUIET, **ROWS[row])
    fast = train_in(tmp_path / "fast", config, compute="1ms")
    slow = train_in(tmp_path / "slow", config, **SLOW)
    assert torch.equal(read_generator(tmp_path / "slow"), read_generator(tmp_path / "fast"))
    assert slow["virtual_s"] > 10 * fast["virtual_s"]


def test_a_round_sends_and_takes_what_the_formulas_say(tmp_path: Path) -> None:
    """The hub's link is the narrow one: the messages of n sites cross it in turn, and take two delays.

    A site answers when its images have arrived and it has computed. Its answer is the longer message.
    """
    rate, delay, site_s, hub_s, n = 2.0, 0.015, 0.2, 0.03, QUIET.d_nodes
    links = f"{rate}mbit,{delay * 1e3:g}ms"
    compute = f"{site_s}s; 0: {hub_s}s"
    summary = train_in(tmp_path, QUIET, codec="none", rounds=1, links=links, compute=compute)
    images = 4 * QUIET.batch_size * torch.Size(SHAPE).numel()
    answer = images + 2 * 4  # with the round and the site of the next batch
    assert summary["bytes_sent_by_kind"] == {"image": n * images, "feedback": n * answer}
    byte_s = 1 / (rate * BYTES_PER_MEGABIT)
    first_answer_s = hub_s * GENERATE + images * byte_s + 2 * delay + site_s
    last_arrival_s = first_answer_s + n * answer * byte_s + 2 * delay
    assert summary["virtual_s"] == pytest.approx(last_arrival_s + hub_s * ABSORB, rel=1e-9)


def test_the_mean_sends_one_packet_each_way(tmp_path: Path) -> None:
    """The first round has none, and the first mean is exact."""
    summary = train_in(tmp_path, QUIET, codecs={"gossip": "int8"})
    numel = len(read_weights(build_discriminator(QUIET, SHAPE)))
    nbytes = dance.codec("none").packet_nbytes(numel) + 9 * dance.codec("int8").packet_nbytes(numel)
    assert summary["bytes_sent_by_kind"]["gossip"] == 2 * QUIET.d_nodes * nbytes


def test_auto_spends_fewer_bytes_on_a_slower_link(tmp_path: Path) -> None:
    config = replace(QUIET, codec="auto", compute="20ms", rounds=40, acgan=AcganConfig(sectors=True))
    sent = {}
    for links in ("100mbit", "0.2mbit"):
        data = make_data(config, (1, 16, 16))
        sent[links] = train(replace(config, links=links, out=str(tmp_path / links)), data=data).summary
    for kind in ("image", "feedback"):
        assert sent["0.2mbit"]["bytes_sent_by_kind"][kind] < 0.8 * sent["100mbit"]["bytes_sent_by_kind"][kind]


def test_auto_coarsens_the_mean_of_the_discriminators_only_on_a_slow_link(tmp_path: Path) -> None:
    """Three bits for each of 9,000 weights take 25 ms at 1 Mbit/s. A site's change then takes one bit."""
    config = replace(QUIET, d_widths=(256,), compute="20ms", rounds=40)
    fixed = train_in(tmp_path / "fixed", config)["bytes_sent_by_node"]["1"]["gossip"]
    fast, slow = (
        train_in(tmp_path / links, config, codec="auto", links=links)["bytes_sent_by_node"]["1"]["gossip"]
        for links in ("100mbit", "0.2mbit")
    )
    assert fast == fixed
    assert slow < 0.6 * fixed


def test_a_policy_sees_the_simulated_rate(tmp_path: Path) -> None:
    rates = []

    class Watching(Policy):
        def choose(self, send: Send) -> str:
            rates.append(send.rate_mbps)
            return "int8"

    train_in(tmp_path, QUIET, codecs={"gossip": Watching()}, links="3mbit", compute="20ms", rounds=40)
    assert rates[-1] == pytest.approx(3.0, rel=0.05)


def test_a_diverged_run_names_the_remedy_and_saves_nothing(tmp_path: Path) -> None:
    with pytest.raises(NonFiniteError, match="learning-rate"):
        train_in(tmp_path, make_exact("md-gan"), d_learning_rate=1e30, checkpoint_every=4)
    assert not list(tmp_path.rglob("*.safetensors"))
