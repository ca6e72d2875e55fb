"""Policies and codecs that a script has written choose and carry every kind of message of `attach`."""

from dataclasses import dataclass

import numpy as np
import pytest
import simulated_gpu
import torch
from own_gans import d_loss, descend
from processes import run_once, run_ranks
from python_codecs import Halves
from torch import nn

import dance
import dance.distributed as dd
from dance.bandwidth import LinkEstimate
from dance.codecs.images import ImageBudget
from dance.errors import PeerError
from dance.gan import Adaptive, attach
from dance.gan.attached.base.codecs import LIMITS, Codecs
from dance.policy import Fixed, Policy, Send

NUMEL, STEPS = 1 << 16, 24
KINDS = ("input", "image", "feedback", "discriminator")
AC_GAN = {"method": "ac-gan", "pipeline": 1, "every": 2}
WHOLE_GANS = ("fl-gan", "gossip-gan")


def choose(policy, kind, step, bits):
    """Returns the packet codec for a link that affords ``bits`` per value."""
    links = [LinkEstimate(rate_mbps=bits * NUMEL / 1e6, latency_s=0.0)] if bits else []
    codec = policy.choose(Send(kind=kind, round=step, numel=NUMEL, links=links, budget_s=1.0))
    return codec.packets if isinstance(codec, ImageBudget) else codec


@pytest.mark.parametrize("kind", LIMITS)
def test_the_codec_is_the_finest_within_the_budget(kind):
    for codec in LIMITS[kind].ladder:
        policy = Adaptive()
        bits = 1.01 * 8 * codec.packet_nbytes(NUMEL) / NUMEL
        assert [choose(policy, kind, step, bits) for step in range(1, 40)][20:] == [codec] * 19
    assert choose(Adaptive(), kind, 1, bits=None) == codec


def test_a_collapse_is_followed_at_once_and_a_faster_link_gradually():
    policy = Adaptive()
    names = [
        choose(policy, "image", step, bits).name for step, bits in enumerate([99] * 22 + [3] * 8 + [99] * 10)
    ]
    assert names == ["int4"] * 10 + ["int8"] * 12 + ["int4"] * 13 + ["int8"] * 5


@pytest.mark.parametrize("kind", sorted(LIMITS.keys() - {"model"}))
def test_a_coarse_codec_is_kept_only_for_the_kinds_that_name_it(kind):
    for coarse in ("topk", "threshold:value=0.5", "dgc"):
        assert Codecs(coarse).fixed_codecs[kind] == LIMITS[kind].safe
    for setting in ("lossless", Halves()):
        assert Codecs(setting).fixed_codecs[kind] == dance.codec(setting)
    assert Codecs({kind: "sign"}).fixed_codecs == {kind: dance.codec("sign")}


@dataclass(frozen=True)
class Grid(dance.Codec):
    """Its options travel, and it needs the shape of images."""

    levels: int = 127

    def encode(self, x):
        assert x.ndim in (1, 4)
        scale = max(abs(x).max(), np.float32(1e-30)) / np.float32(self.levels)
        return scale.tobytes() + np.rint(x / scale).astype("int8").tobytes()

    def decode(self, data, shape):
        return np.frombuffer(data, "float32", 1) * np.frombuffer(data, "int8", offset=4).reshape(shape)


class Coarsening(Policy):
    def __init__(self):
        self.sends = []

    def choose(self, send):
        self.sends.append(send)
        return Grid(levels=127 if send.round <= STEPS // 2 else 31)


class Thrifty(Adaptive):
    def choose(self, send):
        return "sign" if send.kind == "feedback" else super().choose(send)


def train(rank, codec, *, is_perfect=False, device="cpu", autocast=None, compiles=False, **options):
    """Returns the change of all weights, the statistics, and the steps whose samples equal matched images."""
    torch.manual_seed(0)
    images = torch.rand(8, 3, 8, 8)
    g = nn.ConvTranspose2d(32, 3, 8)
    d = nn.Sequential(nn.Flatten(), nn.Linear(192, 8), nn.Tanh(), nn.Linear(8, 1))
    noise = torch.eye(8, 32).view(8, 32, 1, 1)
    if is_perfect:
        g.weight.data[:8], g.bias.data[:] = images, 0.0
    g, d, images, noise = (each.to(device) for each in (g, d, images, noise))
    first_weights = nn.utils.parameters_to_vector([*g.parameters(), *d.parameters()]).detach()
    g_sgd, d_sgd = (torch.optim.SGD(net.parameters(), 0.0 if is_perfect else 0.02) for net in (g, d))
    gan = attach(g, d, g_sgd, d_sgd, codec=codec, **options or AC_GAN)
    torch.manual_seed(rank)
    equal_steps = []

    def step(fake):
        descend(d_sgd, d_loss(d(images + rank), d(fake.detach())))
        descend(g_sgd, -d(fake).mean())

    if compiles:
        d.compile(backend="eager")
        d_sgd.step = torch.compile(d_sgd.step, backend="eager")
    for _, fake in gan.samples(
        range(STEPS),
        lambda _: noise if is_perfect else torch.randn(8, 32, 1, 1).to(device),
        autocast=autocast,
    ):
        fake = fake.float()
        if is_perfect and torch.equal(gan.match(images), fake) and not torch.equal(images, fake):
            equal_steps.append(gan.step)
        step(fake)
    gan.close()
    networks = (g, d) if rank == 0 else (d,)
    weights = nn.utils.parameters_to_vector([each for net in networks for each in net.parameters()]).detach()
    assert gan.history[-1]["step"] == STEPS
    return (weights - first_weights[-len(weights) :]).cpu(), gan.stats(), equal_steps


def try_ideas(rank, _):
    policy = Coarsening()
    total = torch.ones(NUMEL)
    dd.all_reduce(total, codec=policy)
    results = {
        "total": total.unique().tolist(),
        "none": train(rank, "none"),
        "int8": train(rank, dict.fromkeys(KINDS, "int8")),
        "fixed": train(rank, Fixed("int8")),
        "rule": train(rank, policy),
        "sends": [(send.kind, send.round, send.rate_mbps) for send in policy.sends],
        "matched": train(rank, {"image": Coarsening()}, is_perfect=True),
        "bfloat16": train(rank, Coarsening(), autocast=torch.bfloat16, links="50mbit,1ms", **AC_GAN),
        **{(method, "none"): train(rank, "none", method=method, every=4) for method in WHOLE_GANS},
        **{(method, "rule"): train(rank, Coarsening(), method=method, every=4) for method in WHOLE_GANS},
        "thrifty": train(rank, Thrifty()),
    }
    with pytest.raises(ValueError, match="takes no mapping or policy"):
        train(rank, Coarsening(), method="synchronous")
    return results


@pytest.fixture(scope="module")
def ranks():
    return run_once(try_ideas, 2)


@pytest.mark.processes
def test_a_constant_policy_trains_as_its_codec_does(ranks):
    for results in ranks:
        assert torch.equal(results["fixed"][0], results["int8"][0])
        assert not torch.equal(results["fixed"][0], results["none"][0])


@pytest.mark.processes
def test_one_policy_serves_a_collective_and_all_messages_of_a_gan_with_its_own_codec(ranks):
    for results, kinds in zip(ranks, [("image",), ("input", "feedback")], strict=True):
        assert results["total"] == pytest.approx([2.0])
        change, stats, _ = results["rule"]
        exact_change, _, _ = results["none"]
        assert 0 < (change - exact_change).norm() < exact_change.norm() / 31  # its coarsest step
        assert stats["codecs"] == dict.fromkeys([*kinds, "discriminator"], "Grid:levels=31")
        assert {kind for kind, _, _ in results["sends"]} == {"all_reduce", *kinds, "discriminator"}
        assert {step for kind, step, _ in results["sends"] if kind == kinds[-1]} >= {*range(3, STEPS)}
        assert results["sends"][-1][-1] > 0


@pytest.mark.processes
def test_real_images_are_matched_by_a_codec_in_python(ranks):
    _, _, equal_steps = ranks[1]["matched"]
    assert equal_steps == [*range(STEPS)]


@pytest.mark.processes
def test_a_rule_may_change_one_kind_of_the_default_policy(ranks):
    _, stats, _ = ranks[1]["thrifty"]
    assert dance.codec(stats["codecs"]["feedback"]) == dance.codec("sign")
    assert stats["codecs"]["discriminator"] == "eden:bits=3"


@pytest.mark.processes
@pytest.mark.parametrize("method", WHOLE_GANS)
def test_a_policy_chooses_the_codec_of_whole_gans(ranks, method):
    for results in ranks:
        change, stats, _ = results[method, "rule"]
        exact_change, _, _ = results[method, "none"]
        assert 0 < (change - exact_change).abs().max() < exact_change.abs().max() / 31  # its coarsest step
        assert stats["codecs"] == {"model": "Grid:levels=31"}


@pytest.mark.processes
def test_a_codec_in_python_carries_bfloat16_over_an_emulated_link(ranks):
    change, stats, _ = ranks[0]["bfloat16"]
    exact_change, _, _ = ranks[0]["none"]
    assert (change - exact_change).norm() < exact_change.norm() / 31
    assert stats["codecs"]["image"] == "Grid:levels=31"


def train_both_ways(rank, options):
    if "device" in options:
        simulated_gpu.start(simulated_gpu.build())
    plain_change, _, _ = train(rank, Coarsening())
    change, _, _ = train(rank, Coarsening(), links="50mbit", **options, **AC_GAN)
    assert "device" not in options or not simulated_gpu.faults()
    torch.testing.assert_close(change, plain_change)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("options", [{"device": "cuda"}, {"compiles": True}], ids=["GPU", "compiled"])
def test_a_gpu_and_the_compiler_change_no_result(options):
    if "device" in options:
        simulated_gpu.require()
    run_ranks(train_both_ways, 2, options)


def send_unknown_codec(rank):
    class Private(Policy):
        def choose(self, send):
            return "int8" if rank else type("Secret", (Halves,), {})()

    with pytest.raises(PeerError) as raised:
        train(rank, {"image": Private()})
    return str(raised.value)


@pytest.mark.processes
def test_a_rank_that_lacks_the_codec_says_so():
    assert "define" in run_ranks(send_unknown_codec, 2)[1]


def choose_diverging_gossip(rank):
    with pytest.raises((ValueError, PeerError)) as raised:
        train(rank, {"discriminator": Fixed("rice:bits=2")})
    return str(raised.value)


@pytest.mark.processes
def test_a_policy_may_not_choose_a_gossip_that_diverges():
    """The site that gossips first refuses the codec. The other may lose that peer before it asks itself."""
    messages = run_ranks(choose_diverging_gossip, 2)
    assert any("does not bound the error of the discriminator's gossip" in message for message in messages)
