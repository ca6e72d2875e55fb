"""With no option, BatchNorm hides neither a site's data nor a generator's classes."""

import pytest
import torch
from own_gans import adams, d_loss, descend
from processes import run_ranks
from tiers import slow_except
from torch import nn
from torch.nn import functional

from dance.gan import attach

pytestmark = [pytest.mark.processes, pytest.mark.filterwarnings("ignore:attach")]
WAYS = {
    "default": {},
    "gossip": {"every": 1},
    "ac-gan": {"method": "ac-gan"},
    "pipeline": {"method": "ac-gan", "pipeline": 1},
    "data-parallel": {"layout": "data-parallel"},
    "synchronous": {"method": "synchronous"},
}
SELF_STEPPING = ["gossip", "ac-gan", "pipeline", "data-parallel"]
CENTRES = torch.tensor([[-1.5, 0.0], [1.5, 0.0]])


def learn_clusters(rank, seed=0, **options):
    torch.manual_seed(seed)
    g = nn.Sequential(nn.Linear(4, 32), nn.ReLU(), nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, 2))
    body = nn.Linear(2, 32), nn.LeakyReLU(0.2), nn.Linear(32, 32), nn.BatchNorm1d(32), nn.LeakyReLU(0.2)
    d = nn.Sequential(*body, nn.Linear(32, 1))
    g_adam, d_adam = (torch.optim.Adam(each.parameters(), 2e-3, (0.5, 0.999)) for each in (g, d))
    gan = attach(g, d, g_adam, d_adam, codec="none", **options)
    torch.manual_seed(rank)
    shares = []
    for real in gan.batches(CENTRES[rank] + 0.3 * torch.randn(600, 32, 2)):
        fake = g(torch.randn(32, 4))
        descend(d_adam, d_loss(d(real), d(fake.detach())))
        descend(g_adam, functional.softplus(-d(fake)).mean())
        shares.append((torch.cdist(fake.detach(), CENTRES) < 0.9).float().mean(0))
    gan.close()
    return torch.stack(shares[400:]).mean(0).tolist()


def test_a_gan_with_plain_noise_learns_the_clusters_of_both_sites():
    """Each cluster must get a sixth of the samples. With plain BatchNorm neither gets 1 %."""
    for shares in run_ranks(learn_clusters, 2):
        assert min(shares) > 1 / 6


def score_alone(rank, way, epochs=2, state=None, *, habit="plain", loop="samples", **options):
    """Returns whether a sample's score depends on its batch, the discriminator's weights, and the state."""
    torch.manual_seed(0)
    dtype = torch.bfloat16 if habit == "bfloat16" else torch.float32
    g = nn.ConvTranspose2d(4, 1, 4, dtype=dtype)
    d = nn.Sequential(nn.Conv2d(1, 4, 2, 2), nn.BatchNorm2d(4), nn.Tanh(), nn.Conv2d(4, 1, 2)).to(dtype)
    judge = torch.compile(d, backend="eager") if habit == "compile" else d
    g_adam, d_adam = adams(g, d)
    gan = attach(g, d, g_adam, d_adam, codec="none", **WAYS[way], **options)
    randn = gan.randn if habit == "sectors" else torch.randn
    if state is not None:
        gan.load_state_dict(state)
    for epoch in range(gan.epoch, epochs):
        torch.manual_seed(10 * epoch + rank)
        loader = rank + torch.randn(5, 8, 1, 4, 4, dtype=dtype)
        draw = lambda _: randn(8, 4, 1, 1, dtype=dtype)  # noqa: E731
        pairs = (
            gan.samples(loader, draw) if loop == "samples" else ((x, g(draw(x))) for x in gan.batches(loader))
        )
        for real, fake in pairs:
            with torch.autocast("cpu", enabled=habit == "autocast"):
                loss = d_loss(judge(real), judge(fake.detach()))
            descend(d_adam, loss)
            descend(g_adam, -judge(fake).mean())
            change = judge(real)[0] - judge(torch.cat([real[:1], 5 + real[1:]]))[0]
    state = gan.state_dict()
    gan.close()
    assert "forward" not in vars(d[1])
    return bool(change.abs() > 1e-3), nn.utils.parameters_to_vector(d.parameters()), state


def check_rule(rank, way):
    sees_batch, weights, state = score_alone(rank, way)
    assert not sees_batch
    assert state["method"]["sample_norms"]
    assert torch.equal(score_alone(rank, way, 2, score_alone(rank, way, 1)[2])[1], weights)
    assert score_alone(rank, way, batch_norm="local")[0]
    assert score_alone(rank, way, habit="sectors")[0]


@pytest.mark.parametrize("way", slow_except(SELF_STEPPING, "pipeline"))
def test_with_plain_noise_each_sample_is_scored_alone_and_the_run_resumes_exactly(way):
    run_ranks(check_rule, 2, way)


def train_dcgan(rank):
    sees_batch, weights, state = score_alone(rank, "default", loop="batches")
    assert sees_batch
    assert (state["method"]["sharing"], state["method"]["batch_norm"]) == ("mean", "all-sites")
    first_state = score_alone(rank, "default", 1, loop="batches")[2]
    assert torch.equal(score_alone(rank, "default", 2, first_state, loop="batches")[1], weights)
    assert score_alone(rank, "default", method="ac-gan", pipeline="auto")[2]["method"]["sharing"] == "gossip"


def test_by_default_the_discriminators_of_a_dcgan_see_all_sites_and_resume_exactly():
    run_ranks(train_dcgan, 2)


def check_habits(rank, way):
    for habit in ("bfloat16", "autocast", "compile"):
        sees_batch, weights, _ = score_alone(rank, way, habit=habit)
        assert sees_batch == (way == "default"), habit
        assert weights.isfinite().all(), habit


@pytest.mark.slow
@pytest.mark.parametrize("way", ["default", "gossip"])
def test_that_holds_with_the_habits_of_scripts(way):
    run_ranks(check_habits, 2, way)


class Painter(nn.Module):
    """Takes the class as a channel of its map, or beside it."""

    def __init__(self, has_statistics):
        super().__init__()
        self.first = nn.Conv2d(2, 8, 1)
        self.rest = nn.Sequential(
            nn.BatchNorm2d(8, track_running_stats=has_statistics), nn.ReLU(), nn.Conv2d(8, 1, 1)
        )

    def forward(self, maps, classes=None):
        return self.rest(self.first(maps if classes is None else add_class(maps, classes)))


def add_class(maps, classes):
    return torch.cat([maps, classes.view(-1, 1, 1, 1).expand_as(maps).float()], 1)


def make_inputs(classes, is_channel):
    maps = torch.randn(len(classes), 1, 4, 4)
    return (add_class(maps, classes),) if is_channel else (maps, classes)


def measure_gap(rank, way, size, has_statistics, is_channel):
    """Site r has only the class r, whose images have the brightness r."""
    torch.manual_seed(0)
    g, d = Painter(has_statistics), nn.Conv2d(1, 1, 1)
    g_adam, d_adam = (torch.optim.Adam(each.parameters(), 2e-2, (0.5, 0.999)) for each in (g, d))
    gan = attach(g, d, g_adam, d_adam, codec="none", **WAYS[way])
    torch.manual_seed(rank)
    classes = torch.full((size,), rank)
    loader = rank + 0.1 * torch.randn(120, size, 1, 4, 4)
    for real, fake in gan.samples(loader, inputs=lambda _: make_inputs(classes, is_channel)):
        descend(d_adam, d_loss(d(real), d(fake.detach())))
        descend(g_adam, -d(fake).mean() + 100 * (fake - rank).square().mean())
    gan.close()
    assert not g._forward_pre_hooks
    if rank == 0:
        dark, bright = g.eval()(*make_inputs(torch.arange(200) // 100, is_channel)).view(2, -1).mean(1)
        assert abs(bright - dark - 1) < 0.25, (size, has_statistics, is_channel)


def check_classes(rank, way):
    for is_channel in (True, False):
        measure_gap(rank, way, 1, True, is_channel)
        measure_gap(rank, way, 4, False, is_channel)


@pytest.mark.parametrize("way", slow_except(["pipeline", "synchronous", "default"], "pipeline"))
def test_a_conditional_generator_keeps_its_classes(way):
    run_ranks(check_classes, 2, way)


class Rigid(nn.Module):
    """No pass can take two sites: it needs eight rows, or gets the class as a plain number."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2))

    def forward(self, noise, classes):
        rows = noise.view(8, 4) if isinstance(classes, torch.Tensor) else noise
        return self.layers(rows + torch.as_tensor(classes).view(-1, 1))


def train_apart(way, classes):
    g, d = Rigid(), nn.Linear(2, 1)
    g_adam, d_adam = adams(g, d)
    gan = attach(g, d, g_adam, d_adam, codec="none", **WAYS[way])
    try:
        for real, fake in gan.samples(torch.randn(40, 8, 2), inputs=lambda _: (torch.randn(8, 4), classes)):
            descend(d_adam, d_loss(d(real), d(fake.detach())))
            descend(g_adam, -d(fake).mean())
    finally:
        gan.close()


def check_apart(rank, way, kind):
    train_apart(way, torch.arange(8) % 2)
    with pytest.raises(ValueError, match=r'different classes.*method="synchronous"'):
        train_apart(way, torch.full((8,), rank) if kind == "tensor" else rank)


@pytest.mark.parametrize("kind", ["tensor", "number"])
@pytest.mark.parametrize("way", slow_except(["default", "pipeline"], "default"))
def test_different_classes_are_refused_if_the_sites_cannot_share_a_pass(way, kind):
    run_ranks(check_apart, 2, way, kind)
