"""The method is one value, which all ranks log, report and save alike; and what the sites' shares show."""

import logging
import os
import signal
import time
from functools import partial

import faults
import pytest
import torch
import torch.distributed as dist
from own_gans import adams, d_loss, descend, mlp
from processes import run_ranks, wait_for
from torch import nn

from dance.distributed.members import Members
from dance.errors import PeerError
from dance.gan import attach
from dance.gan.attached.saving.checkpoint_files import CheckpointFiles

pytestmark = [pytest.mark.processes, pytest.mark.filterwarnings("ignore:attach")]


class Lines(logging.Handler):
    def __init__(self):
        super().__init__()
        self.lines = []

    def emit(self, record):
        self.lines.append(record.getMessage())


class OnTwoGpus(nn.DataParallel):
    def __init__(self, width):
        super().__init__(nn.BatchNorm1d(width))
        self.device_ids = [0, 1]

    def forward(self, rows):
        return self.module(rows)


def train(rank, steps=3, state=None, *, sectors=True, norm=nn.Identity, on_batch=lambda gan: None, **options):
    """Returns the statistics, the state, and the log."""
    log = Lines()
    logging.getLogger("dance.gan").addHandler(log)
    torch.manual_seed(rank)
    generator, discriminator = mlp(4, 8, 3, norm=options.pop("g_norm", nn.Identity)), mlp(3, 8, 1, norm=norm)
    g_adam, d_adam = adams(generator, discriminator)
    gan = attach(generator, discriminator, g_adam, d_adam, **options)
    try:
        if state is not None:
            gan.load_state_dict(state)
        for _ in gan.batches(range(steps) if rank or options.get("main_has_data") else None):
            on_batch(gan)
            fake = generator((gan.randn if sectors else torch.randn)(8, 4))
            descend(d_adam, d_loss(discriminator(torch.randn(8, 3)), discriminator(fake.detach())))
            descend(g_adam, -discriminator(fake).mean())
        return gan.stats(), gan.state_dict(), log.lines
    finally:
        gan.close()


DATA_PARALLEL = {"layout": "data-parallel"}
METHODS = [
    ({}, {"name": "ac-gan", "sectors": "directions", "sharing": "gossip", "every": 20, "batch_norm": "none"}),
    ({"sectors": False}, {"sectors": None, "sharing": "gossip", "every": 20}),
    ({"every": 2}, {"sectors": "directions", "sharing": "gossip", "every": 2}),
    ({"without": "moments", "pipeline": 2}, {"name": "ac-gan", "every": 20}),
    ({"norm": nn.BatchNorm1d}, {"blending": True, "batch_norm": "local", "every": 160}),
    ({"norm": nn.BatchNorm1d, "sectors": False}, {"sharing": "mean", "every": 1, "sample_norms": True}),
    ({"norm": nn.BatchNorm1d, "without": ["blending"]}, {"blending": False, "batch_norm": "local"}),
    ({"norm": nn.BatchNorm1d, "batch_norm": "all-sites"}, {"blending": False, "batch_norm": "local"}),
    ({"norm": nn.BatchNorm1d, "batch_norm": "local"}, {"blending": False, "batch_norm": "local"}),
    ({"norm": nn.BatchNorm1d, "method": "ac-gan"}, {"sharing": "gossip", "every": 1, "blending": False}),
    ({"norm": OnTwoGpus}, {"batch_norm": "local", "blending": False}),
    (DATA_PARALLEL, {"sectors": "directions", "sharing": "local-sgd", "drift": True, "scaled_rates": True}),
    (DATA_PARALLEL | {"without": ["drift"]}, {"drift": False, "scaled_rates": True}),
]


def check_methods(rank):
    """Rank 0 has no data, so it learns of the noise from the others."""
    methods = []
    for options, expected in METHODS:
        stats, state, lines = train(rank, **options)
        method = stats["method"]
        assert expected.items() <= method.items(), options
        assert state["method"].items() <= method.items()
        assert stats["step_shares"] == {1: 1.0, 2: 1.0}
        assert sum(f'method "{method["name"]}"' in line for line in lines) == (rank == 0)
        if "layout" not in options:
            assert ("discriminator" in stats["codecs"]) == (rank > 0 and method["every"] <= stats["steps"])
        methods.append(method)
    return methods


def test_all_ranks_have_the_same_method():
    first, *others = run_ranks(check_methods, 3)
    assert others == [first, first]


class OnOneGpu(OnTwoGpus):
    def __init__(self, width):
        super().__init__(width)
        self.device_ids = [0]


def check_unlike_wrappers(rank, folder):
    """Every replica of `nn.DataParallel` would call a ``forward`` that its original has as an attribute."""
    layers = []

    def norm(width):
        layers.append((nn.BatchNorm1d, OnTwoGpus, OnOneGpu)[rank](width))
        return layers[-1]

    def check_layer(_gan):
        assert rank != 1 or "forward" not in vars(layers[-1].module)

    options = {"norm": norm, "on_batch": check_layer, "main_has_data": True, "codec": "none"}
    for extra in ({}, {"without": "blending"}, DATA_PARALLEL | {"g_norm": nn.BatchNorm1d}):
        stats, _, lines = train(rank, 32, **options, **extra)
        expected = "all-sites" if rank != 1 and "layout" in extra else "local"
        assert (stats["method"]["batch_norm"], stats["steps"]) == (expected, 32)
        assert stats["method"]["blending"] == (rank != 1 and not extra)
        assert sum("within nn.DataParallel" in line for line in lines) == (rank == 1)

    # Ranks with replicas have once saved their option as "local".
    options = {"norm": OnTwoGpus, "main_has_data": True, "codec": "sign", **DATA_PARALLEL}
    _, saved, _ = train(rank, 12, checkpoints=folder, batch_norm="local", **options)
    _, resumed, _ = train(rank, 12, checkpoints=folder, **options)
    _, expected, _ = train(rank, 12, saved, **options)
    torch.testing.assert_close(resumed["role"]["tensors"], expected["role"]["tensors"], rtol=0, atol=0)


@pytest.mark.slow
def test_ranks_may_differ_in_their_wrappers_and_gpus(tmp_path):
    run_ranks(check_unlike_wrappers, 3, tmp_path)


def check_changes(rank, folder):
    stats, state, _ = train(rank, checkpoints=folder)
    assert CheckpointFiles(folder, rank).read_newest().method == stats["method"]
    for source in ({"state": state}, {"checkpoints": folder}):
        stats, state_after, _ = train(rank, method="ac-gan", **source)
        assert stats["steps"] == 6
        assert state_after["method"]["name"] == "ac-gan"
    with pytest.raises(ValueError, match="min_nodes is 4, but the run has only 3"):
        train(rank, min_nodes=4)
    with pytest.raises(ValueError, match="pipeline"):
        train(rank, method="ac-gan" if rank else "auto")
    # Only its loop shows that rank 0 is no site.
    error, text = (PeerError, "node 0") if rank else (ValueError, "min_nodes is 3, but the run has only 2")
    with pytest.raises(error, match=text):
        train(rank, min_sites=3)


def test_another_method_is_named(tmp_path):
    run_ranks(check_changes, 3, tmp_path)


def has_come(members, options, victim):
    return victim in (members.alive() if options == SYNCHRONOUS else members.waiting())


def script(options, victim, port, node, say, hear):
    os.environ["WORLD_SIZE"] = "3"
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(3), timeout_s=30.0)
    steps_without = []

    def pause(gan):
        if node == 1 and gan.step in (10, 30):
            say(gan.step)
            if hear() == "wait for a site":
                wait_for(partial(has_come, members, options, victim))
        # A synchronous site catches up between the others' steps, so they must go on, but not to the end.
        if node == 1 and options == SYNCHRONOUS and gan.step > 30 and victim not in gan.stats()["nodes"]:
            steps_without.append(gan.step)
            time.sleep(2.0)

    try:
        stats, _, _ = train(node, 60, on_batch=pause, members=members, **options)
        say((stats["step_shares"], len(steps_without)))
    except PeerError as error:
        say(str(error))


SYNCHRONOUS = {"method": "synchronous", "main_has_data": True, "codec": "none"}
ROLES = [{}, {"main_has_data": True}, DATA_PARALLEL | {"every": 2}, SYNCHRONOUS]


@pytest.mark.slow
@pytest.mark.parametrize("options", ROLES, ids=str)
def test_a_run_that_has_lost_too_many_sites_saves_and_stops(options, tmp_path):
    options = options | {"min_sites": 3 if options.get("main_has_data") else 2, "checkpoints": tmp_path}
    with faults.nodes(partial(script, options, 2), 0, 1, 2) as running:
        assert running.next(1) == [10]
        running.signal(signal.SIGKILL, 2)
        running.tell("go on", 1)
        for message in running.next(0, 1):
            assert f"because min_nodes is {options['min_sites']}" in message
    for rank in (0, 1):
        assert 9 <= CheckpointFiles(tmp_path, rank).read_newest().position.step <= 12


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "victim"),
    [*((options, 2) for options in ROLES[:2]), (ROLES[2] | ROLES[1], 0), (SYNCHRONOUS, 0)],
    ids=str,
)
def test_the_steps_that_a_site_has_missed_are_counted(options, victim):
    with faults.nodes(partial(script, options, victim), 0, 1, 2) as running:
        assert running.next(1) == [10]
        running.signal(signal.SIGKILL, victim)
        running.tell("go on", 1)
        assert running.next(1) == [30]
        running.start(victim)
        running.tell("wait for a site", 1)
        results = running.next(0, 1, 2)
    _, (_, catch_up_steps), _ = results
    for shares, _ in results:
        assert shares[1] == 1
        # The loss and the return each take effect within two rounds.
        assert 60 * shares[victim] == pytest.approx(40 - catch_up_steps, abs=6)


def check_state_without_sectors(rank):
    _, state, _ = train(rank, sectors=False, **DATA_PARALLEL)
    assert state["method"]["scaled_rates"]
    del state["sectors"], state["role"]["training"]  # as version 0.4 wrote it
    _, state, _ = train(rank, state=state, sectors=False, **DATA_PARALLEL)
    assert not state["method"]["scaled_rates"]


def test_local_sgd_from_before_the_sectors_keeps_its_plain_steps():
    run_ranks(check_state_without_sectors, 3)
