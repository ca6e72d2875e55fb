"""The sectors of the sites that have a class add up to all of the noise, also after a site has joined."""

import os

import faults
import pytest
import torch
import torch.distributed as dist
from own_gans import adams, descend
from processes import run_ranks, wait_for
from torch import nn
from torch.nn.functional import one_hot

from dance.distributed.members import Members
from dance.gan import attach
from dance.gan.attached.ac_gan.noise_division import Division
from dance.gan.attached.base.rules import Options, resolve_method
from dance.gan.attached.saving.migration import convert_gan_state
from dance.gan.noise.labels import LabelCounts, count_labels, group_sites
from dance.gan.noise.sectors import Sectors

SAMPLES = 4000
MAX_OFFSET = 5 / SAMPLES**0.5  # of a mean, in each dimension; that of a sector is above 0.3


def count(draw, calls=64):
    counts = LabelCounts(0, 0, {})
    for _ in range(calls):
        counts = count_labels(counts, draw())
    return counts


FORMS = {
    "numbers": lambda labels: [torch.randn(32, 8), labels],
    "columns": lambda labels: [torch.cat([torch.randn(32, 8), one_hot(labels, 10)], 1)[..., None, None]],
}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_sites_are_grouped_by_the_classes_that_they_have(form):
    torch.manual_seed(0)
    frequencies = torch.tensor([[1, 1, 0], [0, 1, 1], [2, 1, 0], [1, 1, 1], [0, 1, 1]]).float()
    counts = [count(lambda row=row: form(torch.multinomial(row, 32, True))) for row in frequencies]
    assert group_sites(dict(enumerate(counts))) == [[0, 2], [1, 4], [3]]


@pytest.mark.parametrize("classes", [2, 100, 1000])
def test_chance_separates_no_sites(classes):
    torch.manual_seed(0)
    counts = [count(lambda: [torch.randint(classes, (32,))], calls) for calls in (8, 8, 16, 64, 64)]
    assert len(group_sites(dict(enumerate(counts)))) == 1


def test_noise_and_images_have_no_labels():
    assert count(lambda: [torch.randn(32, 8), torch.ones(32, 1, 4, 4)]).counts == {}


class Conditional(nn.Linear):
    def forward(self, noise, labels):
        return super().forward(noise) + labels[:, None]


def train(rank, classes, epochs=2, state=None, on_batch=lambda gan: None, **options):
    """Returns the mean of the site's noise in the last batch, and its state."""
    torch.manual_seed(rank)
    generator, discriminator = Conditional(4, 2), nn.Linear(2, 1)
    g_adam, d_adam = adams(generator, discriminator)
    gan = attach(generator, discriminator, g_adam, d_adam, main_has_data=True, **options)
    if state is not None:
        gan.load_state_dict(state)
    for _ in range(gan.epoch, epochs):
        for _ in gan.batches(range(12)):
            on_batch(gan)
            descend(
                g_adam,
                discriminator(generator(gan.randn(8, 4), labels=torch.full((8,), classes[rank]))).mean(),
            )
            noise = gan.randn(SAMPLES, 4)
    state = gan.state_dict()
    gan.close()
    return noise.mean(0), state


def check_labels(rank):
    mean, _ = train(rank, [0, 1, 0])
    assert torch.equal(train(rank, [0, 1, 0], state=train(rank, [0, 1, 0], 1)[1])[0], mean)
    return mean, train(rank, [0, 0, 0], 1)[0], train(rank, [0, 1, 0], 1, without="label_groups")[0]


@pytest.mark.processes
def test_each_class_is_trained_on_all_noise():
    grouped, *others = (torch.stack(means) for means in zip(*run_ranks(check_labels, 3), strict=True))
    assert grouped[1].abs().max() < MAX_OFFSET
    assert grouped[[0, 2]].mean(0).abs().max() < MAX_OFFSET < grouped[0].abs().max()
    for means in others:
        assert means.mean(0).abs().max() < MAX_OFFSET < means[1].abs().max()


def check_data_parallel_labels(rank):
    """Local SGD divides no noise beside labels, and neither does a synchronous run that continues it."""
    local_mean, state = train(rank, [0, 1], 1, layout="data-parallel")
    sector_mean, _ = train(rank, [0, 1], 1, layout="data-parallel", without="label_groups")
    mean, state = train(rank, [0, 1], state=state, method="synchronous")
    assert max(mean.abs().max(), local_mean.abs().max()) < MAX_OFFSET < sector_mean.abs().max()
    assert state["method"]["sectors"] is None


@pytest.mark.processes
def test_local_sgd_names_the_method_that_trains_each_class_on_all_noise():
    run_ranks(check_data_parallel_labels, 2)


def test_a_site_that_was_lost_before_a_resume_stays_unlike():
    division = Division({0: 1.0, 1: 1.0, 2: 1.0}, unlike_sites=[1])
    assert division.merge_unlike_sites([2, 3]) == [1, 3]


def script(port, node, say, hear):
    os.environ.update(WORLD_SIZE="3", DANCE_ABSENT_NODES="2")
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(3 if node == 2 else 2), timeout_s=30.0)

    def pause(gan):
        if node == 0 and gan.step == 2:
            say("two sites train")
            wait_for(members.waiting)

    say(train(node, [0, 0, 0], 1, on_batch=pause, members=members)[0].tolist())


@pytest.mark.slow
@pytest.mark.processes
def test_a_late_site_gets_its_part_of_the_noise_within_the_epoch():
    with faults.nodes(script, 0, 1) as running:
        running.next(0)
        running.start(2)
        means = torch.tensor(running.next(0, 1, 2))
    assert means.mean(0).abs().max() < MAX_OFFSET


def test_a_run_of_version_0_6_keeps_its_sectors_through_later_checkpoints():
    options = Options(name="ac-gan", layout="model-parallel")
    sectors = Sectors()
    sectors.is_used = True
    assert resolve_method(options, sectors).label_groups
    old_state = {"sectors": {"weights": {0: 1.0, 1: 1.0}, "is_used": True, "is_halved": False}}
    sectors.load_state_dict(convert_gan_state(old_state)["sectors"])
    resumed = Sectors()
    resumed.load_state_dict(sectors.state_dict())
    assert not resolve_method(options, resumed).label_groups
