"""The manual lists every field that leaves a site, and what it says stays does stay."""

import re
from functools import partial
from pathlib import Path
from typing import get_args, get_type_hints

import faults
import pytest
import torch
import torch.distributed as dist
from processes import run_ranks
from torch import nn

from dance.distributed.members import Members
from dance.gan import SiteScores, attach
from dance.gan.attached.ac_gan.protocol import Leftover, SiteMessage
from dance.gan.attached.cluster.groups import RunStatus
from dance.gan.attached.cluster.start import Status
from dance.gan.attached.coding import headers
from dance.gan.attached.coding.matching import Allowance
from dance.gan.attached.data_parallel.messages import Row
from dance.gan.attached.diagnostics.habits import tell_seed
from dance.gan.attached.links.link_rates import LinkReport
from dance.gan.scores.at_sites.evaluator import SampleOrder
from dance.gan.styled.runs import SiteInfo

MESSAGES = [SiteMessage, Leftover, headers.Header, Allowance]
MESSAGES += [LinkReport, Row, Status, RunStatus, SampleOrder, SiteScores, SiteInfo]
# By the first words of an item in the manual's list, the fields that it describes.
ROWS = {
    "The generator's inputs, such": (
        "Call(inputs) StepReport(calls) Question(requests) Header(dtype shape order on_cpu form kind)"
    ),
    "Feedback, with its size": "Gradients(outputs feedback) StepReport(updates) Header(error)",
    "With `gan.match`, each channel's": (
        "Allowance(steps centers least_fineness has_max_error is_stochastic)"
    ),
    "The generator's modes, attributes": (
        "Call(modes) CallModes(training requires_grad attributes autocast_dtype is_grad_enabled) "
        "Step(param_groups parameters_with_grad) Change(operations) Norms(order) Gradients(zero_grad "
        "parameters_with_grad) Leftover(zeroed_parameters)"
    ),
    "Changes of the discriminator": "StepReport(summary) Summary(weights statistics)",
    "The counts of labels": "StepReport(labels) LabelCounts(calls rows counts)",
    "The loader's length and": (
        "Hello(loader_length) StepReport(end_step) Meeting(is_idle) "
        "Row(until_step is_opening is_done has_weights is_due)"
    ),
    "The site's weight, which": "Hello(weight) Row(weight)",
    "Whether a step had": "StepReport(has_lost_feedback has_step) Gradients(inverse_scale) Step(steps_taken)",
    "Times of computing and": (
        "StepReport(busy_us wait_ms clock_offset_s) LinkReport(estimate is_lower_bound speedup) Row(pace)"
    ),
    "torch's seed, if it": "Hello(public_seed) Row(seed)",
    "The whole random state": "Call(random_state)",
    "Settings, the networks'": (
        "Hello(epoch step is_direct has_trained has_main_in_ring) "
        "Question(number live_calls is_aside may_be_alone) Call(number) "
        "StepReport(live_calls is_accumulating uses_sectors) Row(epoch step "
        "is_halved uses_sectors) Status(position exact_nodes g_steps d_steps is_halved "
        "main_has_data) "
        "Position(epoch step batch is_interrupted has_data) RunStatus(round epoch until_step)"
    ),
    "With `gan.evaluate`, the held-out": (
        "SampleOrder(calls sample_shape) SiteScores(kid kid_error coverage coverage_error colour copies "
        "copies_error)"
    ),
    "`description` tells all": (
        "SiteInfo(name channels class_names value_range holds_out unit num_scored networks has_layout)"
    ),
}


def list_fields(hint):
    """Yields the class and the name of all fields, also of nested records. Inherited ones count once."""
    for argument in get_args(hint):
        yield from list_fields(argument)
    if isinstance(hint, type) and hint.__module__.startswith("dance.gan"):
        inherited = {name for base in hint.__bases__ for name in getattr(base, "__struct_fields__", ())}
        for name, field_hint in get_type_hints(hint).items():
            if name not in inherited:
                yield hint.__name__, name
            yield from list_fields(field_hint)


def test_the_list_has_exactly_the_fields_of_the_messages():
    page = (Path(__file__).parents[3] / "docs" / "privacy.md").read_text()
    section = page.partition("## What others see")[2].partition("\n## ")[0]
    assert [start for start in ROWS if f"\n- {start}" not in section.replace("**", "")] == []
    records = re.findall(r"(\w+)\(([\w ]+)\)", " ".join(ROWS.values()))
    listed = {(record, name) for record, names in records for name in names.split()}
    assert listed == {field for message in MESSAGES for field in list_fields(message)}


def test_nothing_travels_that_would_confirm_a_secret_seed():
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(7)
        assert tell_seed() == 7
        torch.manual_seed(123_456_789)
        assert len({tell_seed() for _ in range(3)}) > 1


def start(rank, **options):
    """The discriminator has statistics of two kinds, and a constant that differs in each new process."""
    torch.seed()
    g, d = nn.Linear(2, 2), nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1))
    d.register_buffer("peak", torch.zeros(()))
    d.register_buffer("projection", torch.randn(4))
    optimizers = [torch.optim.Adam(network.parameters()) for network in (d, g)]
    gan = attach(g, d, *optimizers[::-1], **options)

    def train():
        for real, fake in gan.samples(torch.rand(3, 8, 2) + 5 if rank else None, lambda _: torch.randn(8, 2)):
            d.peak.data.copy_(real.max())
            (d(real) * d(fake)).mean().backward()
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()

    return gan, d, train


def has_statistics(d):
    return bool(d.peak or d[0].running_mean.any())


METHODS = [{}, {"method": "ac-gan", "pipeline": 1}]


def resumes_without_a_disk(rank, folder):
    results = []
    for index, options in enumerate(METHODS):
        for site in (1, 2):
            for attempt in range(2):
                own_folder = folder / f"{index} {site} {attempt if rank == site else 0}"
                gan, d, train = start(rank, checkpoints=own_folder, **options)
                results += [has_statistics(d)] * gan.epoch
                train()
                gan.close()
    return results


@pytest.mark.processes
def test_a_site_that_has_lost_its_checkpoint_gets_no_statistics_of_a_peer(tmp_path):
    assert run_ranks(resumes_without_a_disk, 3, tmp_path)[1:] == [[False, True] * 2, [True, False] * 2]


def resumes_twice_without_a_disk(rank, options, folder):
    """The sites lose their checkpoints in turn, so the second donor has its constant from the first."""
    projections = []
    for attempt in range(3):
        own_folder = folder / f"{rank} {0 < rank <= attempt}"
        gan, d, train = start(rank, checkpoints=own_folder, **options)
        projections.append(d.projection.tolist())
        train()
        gan.close()
    return projections


@pytest.mark.processes
@pytest.mark.parametrize("options", METHODS)
def test_a_site_that_has_lost_its_checkpoint_gets_the_constants_of_a_resumed_peer(options, tmp_path):
    _, first, second = run_ranks(resumes_twice_without_a_disk, 3, options, tmp_path)
    assert first == second == [first[0]] * 3


def trains_an_epoch(rank, options, folder):
    gan, d, train = start(1, checkpoints=folder, main_has_data=True, **options)
    train()
    gan.close()
    return d.projection.tolist()


@pytest.mark.processes
def test_new_sites_get_the_constants_of_a_run_that_began_alone(tmp_path):
    projection = trains_an_epoch(0, METHODS[1], tmp_path)
    assert run_ranks(trains_an_epoch, 3, METHODS[1], tmp_path) == [projection] * 3


def test_a_process_alone_may_have_a_sparse_buffer():
    g, d = nn.Linear(2, 2), nn.Linear(2, 1)
    d.register_buffer("adjacency", torch.eye(3).to_sparse())
    gan = attach(g, d, *(torch.optim.Adam(network.parameters()) for network in (g, d)))
    assert list(gan.batches(range(2))) == [0, 1]
    gan.close()


class Initialized(nn.Module):
    """Takes its offset from the first batch, as ActNorm does for a parameter, and a codebook for a buffer."""

    def __init__(self, offset, flag_dtype):
        super().__init__()
        self.offset = offset
        self.register_buffer("is_initialized", torch.zeros((), dtype=flag_dtype))

    def forward(self, rows):
        if not self.is_initialized:
            self.offset.data.copy_(rows.mean(0))
            self.is_initialized.fill_(1)
        return rows - self.offset


def resumes_with_flags(rank, options, folder, site):
    for attempt in range(2):
        torch.seed()
        g = nn.Linear(2, 2)
        d = nn.Sequential(
            Initialized(nn.Parameter(torch.zeros(2)), torch.uint8),
            Initialized(nn.Parameter(torch.zeros(2)), torch.float32),
            Initialized(nn.Buffer(torch.zeros(2)), torch.bool),
            nn.utils.spectral_norm(nn.Linear(2, 8)),
            nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8)),
        )
        optimizers = [torch.optim.Adam(network.parameters()) for network in (g, d)]
        gan = attach(g, d, *optimizers, checkpoints=folder / f"{rank} {rank == site and attempt}", **options)
        buffers = {name: buffer.tolist() for name, buffer in d.named_buffers()}
        for real, fake in gan.samples(torch.rand(3, 8, 2) + 5 if rank else None, lambda _: torch.randn(8, 2)):
            d(torch.cat([real, fake])).square().mean().backward()
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
        gan.close()
    return buffers


@pytest.mark.processes
@pytest.mark.parametrize(("options", "site"), [(METHODS[0], 1), (METHODS[1], 2)])
def test_flags_and_singular_vectors_travel_with_the_weights(options, site, tmp_path):
    buffers = run_ranks(resumes_with_flags, 3, options, tmp_path, site)
    new, old = buffers[site], buffers[3 - site]
    withheld = {name: values for name, values in new.items() if values != old[name]}
    assert withheld == {"2.offset": [0, 0], "2.is_initialized": False}


def trains_on(options, port, node, say, hear):
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(3), timeout_s=faults.SILENCE_S)
    gan, d, train = start(node, members=members, **options)
    at_start = has_statistics(d), d.projection.tolist()
    for _ in range(gan.epoch, 2):
        train()
    say(at_start)
    while True:
        train()


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("options", METHODS)
def test_a_returning_site_gets_constants_but_no_statistics(options):
    with faults.nodes(partial(trains_on, options), 0, 1, 2) as nodes:
        first, second = nodes.next(1, 2)
        nodes.signal(9, 2)
        nodes.start(2)
        assert nodes.next(2) == [first] == [second]
