"""`gan.match` between real processes. The rate of each link is given, so that no result depends on timing."""

import math
from dataclasses import replace
from unittest import mock

import pytest
import simulated_gpu
import torch
from own_gans import descend
from processes import run_ranks
from torch import nn
from torch.nn import functional

from dance.bandwidth import LinkEstimate
from dance.bench.images import draw_images
from dance.gan import attach
from dance.gan.attached.links import peer_links
from dance.gan.attached.links.controller import Direction
from dance.gan.attached.links.link_rates import LinkRates
from dance.policy.base import ask

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def photos():
    return draw_images()[:2].numpy()


def set_rates(rank, mbps_by_site):
    def ask_with_rates(policy, send):
        rates = [mbps_by_site.get(rank or int(peer)) for peer in send.target.split()]
        links = [LinkEstimate(rate_mbps=mbps, latency_s=0.0) for mbps in rates] if all(rates) else ()
        return ask(policy, replace(send, links=links))

    def describe(_, site, load, *, is_incoming):
        return Direction(mbps_by_site[site], mbps_by_site[site], load) if site else Direction(0.0, 0.0, load)

    mock.patch.object(LinkRates, "describe", describe).start()
    mock.patch.object(peer_links, "ask", ask_with_rates).start()


class Perfect(nn.Module):
    def __init__(self, outputs):
        super().__init__()
        self.gain = nn.Parameter(torch.ones(()))
        self.get_outputs = lambda: outputs

    def forward(self, noise):
        dtype = torch.bfloat16 if torch.is_autocast_enabled("cpu") else torch.float32
        return [(self.gain * output).to(dtype) for output in self.get_outputs()]


OUTPUTS = {
    "one": lambda x: [x[..., :64, :70]],
    "256 pixels": lambda x: [x],
    "scales": lambda x: [x[..., ::4, ::4], x[..., ::8, ::8]],
    "twins": lambda x: [x[..., :64, :64], x[..., -64:, -64:]],
    "volume in HU": lambda x: [1000 * x[None, ..., :40, :40] + 30_000],
    "channels_last": lambda x: [x[..., :64, :64].contiguous(memory_format=torch.channels_last)],
}


def train(rank, photos, case):
    """Returns by step whether the real images equal perfect samples, their error, and the statistics."""
    options = {"method": "ac-gan", "pipeline": 2} | case.get("attach", {})
    device = case.get("device", "cpu")
    if device != "cpu":
        simulated_gpu.start(simulated_gpu.build())
    set_rates(rank, {1: 0.0, 2: 1e6})
    reals = [real.to(device) for real in OUTPUTS[case.get("outputs", "one")](torch.from_numpy(photos))]
    generator, discriminator = Perfect(reals).to(device), nn.Linear(1, 1, device=device)
    g_optimizer, d_optimizer = (torch.optim.SGD(net.parameters(), 0.0) for net in (generator, discriminator))
    gan = attach(generator, discriminator, g_optimizer, d_optimizer, **options)

    def match(reals):
        return gan.match(reals, max_error=case.get("max_error"))

    if case.get("compiles"):
        match = torch.compile(match, backend="eager")
    steps = []
    for _ in range(2):
        loader = range(12) if rank or options.get("main_has_data") else None
        for _, fakes in gan.samples(loader, lambda _: torch.zeros(1), autocast=case.get("autocast")):
            gan.preview(torch.zeros(1))
            matched = match(reals) if gan.step < case.get("until", math.inf) else reals
            descend(g_optimizer, sum((fake * real).sum() for fake, real in zip(fakes, reals, strict=True)))
            is_equal = all(torch.equal(fake.float(), real) for fake, real in zip(fakes, matched, strict=True))
            error = (fakes[0] - reals[0]).square().mean().sqrt().item()
            steps.append((is_equal, error, gan.stats()["links"][0]["coding"] if rank else matched is reals))
        if case.get("resumes"):
            gan.load_state_dict(gan.state_dict())
    gan.close()
    assert device == "cpu" or not simulated_gpu.faults()
    return steps, reals[0].std().item()


CASES = {
    **{name: {"outputs": name} for name in OUTPUTS},
    "no pipeline": {"attach": {"pipeline": None}},
    "default method": {"attach": {"method": "auto", "pipeline": None}},
    "rank 0 with data": {"attach": {"main_has_data": True}},
    "autocast": {"autocast": torch.bfloat16},
    "compiled": {"compiles": True},
    "resumed": {"resumes": True},
    "GPU": {"device": "cuda"},
}


@pytest.mark.parametrize("name", CASES)
def test_perfect_samples_equal_the_matched_images_at_a_slow_and_a_fast_site(name, photos):
    if name == "GPU":
        simulated_gpu.require()
    (hub, _), (slow, spread), (fast, _) = run_ranks(train, 3, photos, CASES[name])
    assert all(is_same_object for _, _, is_same_object in hub)
    assert all(is_equal for is_equal, _, _ in slow[3:] + fast[3:])
    _, error, coding = slow[-1]
    assert error < 0.75 * spread / 2
    assert coding["image"]["bits_per_value"] < 2
    assert coding["feedback"]["bits_per_value"] <= 0.5
    assert name == "twins" or coding["image"]["rms_error"] == pytest.approx(error, rel=0.15)
    _, _, coding = fast[-1]
    assert coding["image"]["bits_per_value"] > 8
    assert coding["feedback"]["bits_per_value"] > 4


def test_the_error_has_a_bound_at_any_rate(photos):
    _, (slow, _), (fast, _) = run_ranks(train, 3, photos, {"max_error": 0.001})
    assert all(is_equal and 0 < error <= 0.001 for is_equal, error, _ in slow[3:] + fast[3:])


def test_a_script_that_stops_matching_gets_fine_images_again(photos):
    _, (steps, _) = run_ranks(train, 2, photos, {"until": 14})
    bits = [coding["image"]["bits_per_value"] for _, _, coding in steps]
    assert max(bits[3:14]) < 2 < 3.5 < min(bits[18:])


@pytest.mark.parametrize(("codec", "bits"), [("int4:rounding=stochastic", 4), ("none", 32)])
def test_a_named_codec_keeps_its_bits(photos, codec, bits):
    _, (steps, _) = run_ranks(train, 2, photos, {"attach": {"codec": {"image": codec}}})
    assert all(is_equal and int(coding["image"]["bits_per_value"]) == bits for is_equal, _, coding in steps)


def denoise(rank, codec, matches):
    """Returns the error in soft tissue, which lies between air and bone."""
    set_rates(rank, {1: 0.0})
    torch.manual_seed(0)
    clean = 0.02 * functional.interpolate(torch.randn(400, 1, 4, 4), 24, mode="bilinear")
    clean[..., 0], clean[..., -1] = -1.0, 1.5
    noisy = clean + 0.02 * torch.randn_like(clean)

    class Denoiser(nn.Conv2d):
        def forward(self, scans):
            return scans + super().forward(scans.clamp(-0.1, 0.1))

    networks = Denoiser(1, 1, 3, padding=1, bias=False), nn.Linear(1, 1)
    optimizers = [torch.optim.Adam(network.parameters()) for network in networks]
    gan = attach(*networks, *optimizers, method="ac-gan", pipeline=0, codec=codec, share_data=True)
    for rows, fake in gan.samples(torch.arange(400).split(2) if rank else None, lambda rows: noisy[rows]):
        optimizers[0].param_groups[0]["lr"] = 0.03 * (1 - gan.step / 200)
        real = clean[rows].requires_grad_()
        target = gan.match(real) if matches else real
        assert torch.autograd.grad(target.sum(), real)[0].eq(1).all()  # as an R1 penalty needs
        descend(optimizers[0], functional.mse_loss(fake, target))
    gan.close()
    return None if rank else (networks[0](noisy) - clean)[..., 3:-3].std().item()


def test_a_denoiser_of_scans_is_about_as_good_as_without_compression():
    exact = run_ranks(denoise, 2, "none", False)[0]
    assert exact < 0.6 * 0.02
    for matches in (False, True):
        assert run_ranks(denoise, 2, "auto", matches)[0] < 1.25 * exact


def match_to_the_nearest(rank, pipeline):
    set_rates(rank, {1: 0.01})
    real = torch.rand(2, 3, 32, 32, generator=torch.Generator().manual_seed(0))
    g, d = Perfect([real]), nn.Linear(1, 1)
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 0.0) for network in (g, d))
    gan = attach(g, d, g_sgd, d_sgd, method="ac-gan", pipeline=pipeline)
    with pytest.raises(ValueError, match=r"stochastic\|nearest, got"):
        gan.match(real, rounding="down")
    errors = []
    for _, [fake] in gan.samples(range(6) if rank else None, lambda _: torch.zeros(1)):
        assert torch.equal(gan.match(real, rounding="nearest"), fake) or gan.step < 3
        errors.append(((fake - real).std() / real.std()).item())
    gan.close()
    return errors


@pytest.mark.parametrize("pipeline", [None, 1])
def test_rounding_to_the_nearest_has_the_uniform_error_of_its_step(pipeline):
    """Stochastic rounding would have 1.41 times that error, and another one in each step."""
    _, errors = run_ranks(match_to_the_nearest, 2, pipeline)
    assert errors[-1] == errors[-2] == pytest.approx(0.4 / 12**0.5, rel=0.05)
