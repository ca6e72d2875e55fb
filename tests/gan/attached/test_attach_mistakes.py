"""A request that fails at the G-Node raises its error at the site that has made it, and the others go on."""

from __future__ import annotations

import logging.handlers
import math
from functools import partial

import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from own_gans import descend
from processes import run_once, run_ranks
from simulated_ranks import on_gpu
from torch import nn

from dance.errors import PeerError
from dance.gan import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]
WORLD, STEPS, BAD_STEP, FRAGILE_LABEL = 3, 4, 1, 9
FORWARD_ERRORS = {"label": IndexError, "shape": RuntimeError, "dtype": RuntimeError, "argument": TypeError}
ERRORS = {**FORWARD_ERRORS, "backward": ZeroDivisionError, "validation": IndexError, "rate": ValueError}
CASES = [(mistake, site) for mistake in [*FORWARD_ERRORS, "backward"] for site in (0, 2)]
CASES += [("validation", 2), ("rate", 0)]


class Conditional(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(4)
        self.embedding = nn.Embedding(10, 4)

    def forward(self, noise, labels):
        output = self.norm(noise) + self.embedding(labels)
        if FRAGILE_LABEL in labels.tolist():
            output.register_hook(lambda _: 1 / 0)
        return output


def make_networks():
    torch.manual_seed(0)
    networks = Conditional(), nn.Linear(4, 1)
    return *networks, *(torch.optim.SGD(network.parameters(), 0.1) for network in networks)


def make_inputs(site, step, mistake=None):
    noise = torch.arange(20.0).view(5, 4).add(7 * site + step).sin()
    labels = torch.arange(5) + site
    bad_inputs = {
        "label": (noise, labels + 10),
        "shape": (noise[:, :3], labels),
        "dtype": (noise, labels.float()),
        "argument": (noise, labels, 1),
        "backward": (noise, torch.full_like(labels, FRAGILE_LABEL)),
    }
    return bad_inputs.get(mistake, (noise, labels))


def catch_mistake(rank, mistake, site):
    g, d, g_sgd, d_sgd = make_networks()
    gan = attach(g, d, g_sgd, d_sgd, codec="none", main_has_data=True)
    errors = []
    for step in gan.batches(range(STEPS)):
        step_mistake = mistake if (rank, step) == (site, BAD_STEP) else None
        g_sgd.param_groups[0]["lr"] = math.nan if step_mistake == "rate" else 0.1
        try:
            descend(g_sgd, g(*make_inputs(rank, step, step_mistake)).square().mean())
        except Exception as error:
            errors.append(type(error))
    if (mistake, rank) == ("validation", site):
        with torch.no_grad():
            with pytest.raises(IndexError) as raised:
                g.eval()(*make_inputs(rank, 0, "label"))
            errors.append(raised.type)
            g(*make_inputs(rank, 0))
    dist.barrier()
    gan.close()
    return errors, g.state_dict() if rank == 0 else None


def end_by_mistake(rank, sites, main_has_data=True, extra_steps=0):
    g, d, g_sgd, d_sgd = make_networks()
    gan = attach(g, d, g_sgd, d_sgd, main_has_data=main_has_data, extra_steps=extra_steps)
    try:
        for _ in range(3):
            for step in gan.batches(range(STEPS) if rank or main_has_data else None):
                descend(g_sgd, g(*make_inputs(rank, step, "label" if rank in sites else None)).mean())
    except (IndexError, RuntimeError, PeerError) as error:
        gan.close()
        return type(error)
    gan.close()
    return gan.step


def run_scripts(rank, _):
    log = logging.handlers.BufferingHandler(1000)
    logging.getLogger("dance.gan").addHandler(log)
    results = {}
    for case in CASES:
        log.flush()
        results[case] = *catch_mistake(rank, *case), [record.getMessage() for record in log.buffer]
    return results


@pytest.mark.parametrize(("mistake", "site"), CASES)
def test_only_the_site_gets_its_error_and_rank_0_names_it(mistake, site):
    errors, states, logs = zip(
        *(results[mistake, site] for results in run_once(run_scripts, WORLD)), strict=True
    )
    assert list(errors) == [[ERRORS[mistake]] if rank == site else [] for rank in range(WORLD)]
    (line,) = (line for line in logs[0] if "Error" in line)
    assert f"site {site}" in line
    assert all(tensor.isfinite().all() for tensor in states[0].values())


@pytest.mark.parametrize("site", [0, 2])
@pytest.mark.parametrize("mistake", FORWARD_ERRORS)
def test_the_generator_trains_as_if_the_bad_call_had_not_been_made(mistake, site):
    g, _, g_sgd, _ = make_networks()
    for step in range(STEPS):
        inputs = [make_inputs(rank, step) for rank in range(WORLD) if (rank, step) != (site, BAD_STEP)]
        descend(g_sgd, g(*map(torch.cat, zip(*inputs, strict=True))).square().mean())
    torch.testing.assert_close(run_once(run_scripts, WORLD)[0][mistake, site][1], g.state_dict())


@pytest.mark.parametrize(
    ("sites", "options"),
    [([0], {}), ([2], {"main_has_data": False}), ([0], {"extra_steps": 2}), ([0, 1, 2], {})],
)
def test_a_mistake_that_ends_a_script_ends_a_run_without_members(sites, options):
    ends = run_ranks(partial(end_by_mistake, sites=sites, **options), WORLD)
    assert ends == [IndexError if rank in sites else PeerError for rank in range(WORLD)]


@pytest.mark.exhaustive
def test_a_bad_label_on_a_simulated_gpu_with_extra_steps():
    simulated_gpu.require()
    script = partial(end_by_mistake, sites=[1], extra_steps=2)
    assert run_ranks(partial(on_gpu, script), WORLD) == [PeerError, IndexError, PeerError]
