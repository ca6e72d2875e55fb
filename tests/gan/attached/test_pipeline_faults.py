"""Sites of a pipeline are killed, and return, while samples, feedback and gossip are on their way."""

import logging
import os
import signal
from contextlib import closing
from functools import partial
from unittest import mock

import faults
import pytest
import torch
import torch.distributed as dist
from late_sites import excuse_only_stopped_sites, stop_site
from own_gans import BATCH, adams, d_loss, descend, mlp
from processes import run_ranks, wait_for

from dance.distributed.members import Members
from dance.errors import PeerError
from dance.gan import attach
from dance.gan.attached.ac_gan import standby

pytestmark = pytest.mark.processes
STEPS, EPOCHS, LAG = 12, 4, 2


def script(main_has_data, pause_at, port, node, say, hear):
    """Site 1 pauses in the first two epochs. In the last one the discriminators only gossip."""
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(4), timeout_s=faults.SILENCE_S)
    torch.manual_seed(os.getpid())
    g, d = mlp(4, 8, 3), mlp(3, 8, 1)
    g_adam, d_adam = adams(g, d)
    options = {"members": members, "main_has_data": main_has_data, "every": 1, "codec": "none"}
    steps = []
    try:
        gan = attach(g, d, g_adam, d_adam, method="ac-gan", pipeline=LAG, **options)
        await_return = faults.watch_for_return(members, port)
        for epoch in range(gan.epoch, EPOCHS):
            for index, fake in gan.samples(
                range(STEPS) if node or main_has_data else None, lambda _: gan.randn(BATCH, 4)
            ):
                if (node, index) == (1, pause_at) and epoch < 2:
                    say("pauses")
                    if hear() == "await a site":
                        await_return()
                if epoch < EPOCHS - 1:
                    descend(d_adam, d_loss(d(torch.randn(BATCH, 3)), d(fake.detach())))
                descend(g_adam, -d(fake).mean())
                steps.append((gan.step, index))
        result = {**gan.stats(), "trained": steps, "weights": d[0].weight.tolist()}
        gan.close()
    except PeerError as error:
        result = str(error)
    say(result)


@pytest.mark.parametrize(
    ("main_has_data", "pause_at"),
    [
        (False, 1),
        (True, STEPS - 1),
        pytest.param(True, 1, marks=pytest.mark.slow),
        pytest.param(False, STEPS - 2, marks=pytest.mark.slow),
    ],
)
def test_a_killed_site_is_dropped_and_returns(main_has_data, pause_at):
    with faults.nodes(partial(script, main_has_data, pause_at), 0, 1, 2, 3) as running:
        running.next(1)
        running.signal(signal.SIGKILL, 2)
        running.tell("go on", 1)
        running.next(1)
        running.start(2)
        running.tell("await a site", 1)
        results = running.next(0, 1, 2, 3)
    for result in results:
        assert (result["nodes"], result["steps"]) == ((0, 1, 2, 3), STEPS * EPOCHS)
    _, first, returned, third = results
    everything = [(step, step % STEPS) for step in range(STEPS * EPOCHS)]
    for survivor in (first, third):
        assert survivor["trained"] == sorted(set(survivor["trained"]) & set(everything))
        # An epoch whose end has been announced is not taken up again.
        assert all(index >= STEPS - LAG - 1 for _, index in set(everything) - set(survivor["trained"]))
    assert returned["trained"][-STEPS:] == everything[-STEPS:]
    # Adam leaves them at most 12 steps of 0.01 apart, and three rounds on a ring of four a third each time.
    assert (torch.tensor(returned["weights"]) - torch.tensor(first["weights"])).abs().mean() < 0.12 / 27


@pytest.mark.slow
def test_sites_say_that_the_g_node_is_lost():
    with faults.nodes(partial(script, False, 1), 0, 1, 2, 3) as running:
        running.next(1)
        running.signal(signal.SIGKILL, 0)
        running.tell("go on", 1)
        for message in running.next(1, 2, 3):
            assert "G-Node (rank 0) was lost" in message


def script_with_checkpoints(main_has_data, folder, port, node, say, hear):
    """Rank 0 learns at which update it dies. Each update adds 1 to the generator's bias."""
    last_update = hear() if node == 0 else None
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(3), timeout_s=faults.SILENCE_S)
    g, d = torch.nn.Linear(1, 1), mlp(1, 8, 1)
    g.bias.data.zero_()
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 1.0) for network in (g, d))

    def die_if_due(*_):
        if round(g.bias.item()) == last_update:
            say("dies")
            hear()

    g_sgd.register_step_post_hook(die_if_due)
    options = {"members": members, "main_has_data": main_has_data, "checkpoints": folder, "every": 2}
    gan = attach(g, d, g_sgd, d_sgd, method="ac-gan", pipeline=LAG, **options)
    for _ in range(gan.epoch, EPOCHS):
        for _, fake in gan.samples(
            range(STEPS) if node or main_has_data else None, lambda _: torch.zeros(1, 1)
        ):
            descend(g_sgd, -fake.sum())
    gan.close()
    say((gan.epoch, gan.step, node or round(g.bias.item())))


@pytest.mark.parametrize("main_has_data", [False, True])
@pytest.mark.parametrize("lost_updates", [3, STEPS])
def test_the_sites_outlive_rank_0(main_has_data, lost_updates, tmp_path):
    with faults.nodes(partial(script_with_checkpoints, main_has_data, tmp_path), 0, 1, 2) as running:
        running.tell(STEPS + lost_updates, 0)
        running.next(0)
        running.signal(signal.SIGKILL, 0)
        running.start(0)
        running.tell(-1, 0)
        results = running.next(0, 1, 2)
    assert [result[:2] for result in results] == [(EPOCHS, EPOCHS * STEPS)] * 3
    assert 0 <= EPOCHS * STEPS - lost_updates - results[0][2] <= LAG + 1


def script_that_fails(await_hub, folder, port, node, say, hear):
    """Rank 0 learns after which epoch it raises."""
    last_epoch = hear() if node == 0 else None
    members = Members(dist.TCPStore("127.0.0.1", port), node, range(3), timeout_s=faults.SILENCE_S)
    g, d = mlp(1, 8, 1), mlp(1, 8, 1)
    g_adam, d_adam = adams(g, d)
    options = {"members": members, "checkpoints": folder, "await_hub": await_hub}
    has_waited = False
    if last_epoch == "in the first":
        g_adam.register_step_post_hook(lambda *_: (say("stops"), hear()))

    def tell_first_wait(message, *_, **_options):
        nonlocal has_waited
        if "rank 0 is gone;" in message and not has_waited:
            has_waited = True
            say("waits")

    mock.patch.object(logging.getLogger("dance.gan"), "warning", tell_first_wait).start()
    try:
        with closing(attach(g, d, g_adam, d_adam, method="ac-gan", pipeline=LAG, **options)) as gan:
            for epoch in range(gan.epoch, EPOCHS):
                for _, fake in gan.samples(range(STEPS) if node else None, lambda _: torch.zeros(1, 1)):
                    descend(g_adam, fake.sum())
                if epoch == last_epoch:
                    raise KeyboardInterrupt
        say(gan.step)
    except (KeyboardInterrupt, PeerError) as error:
        say(repr(error))


@pytest.mark.parametrize("await_hub", [False, True])
def test_sites_wait_for_an_interrupted_rank_0_only_on_request(await_hub, tmp_path):
    with faults.nodes(partial(script_that_fails, await_hub, tmp_path), 0, 1, 2) as running:
        running.tell(1, 0)
        running.next(0)
        if await_hub:
            assert list(running.next(1, 2)) == ["waits"] * 2
            running.start(0)
            running.tell(-1, 0)
            assert list(running.next(0, 1, 2)) == [EPOCHS * STEPS] * 3
        else:
            for message in running.next(1, 2):
                assert "G-Node (rank 0) was lost" in message


@pytest.mark.parametrize("options", [{"checkpoints": "unused", "layout": "data-parallel"}, {}])
def test_await_hub_is_refused_where_no_hub_can_return(options):
    g, d = mlp(1, 8, 1), mlp(1, 8, 1)
    with pytest.raises(ValueError, match=r"await_hub=True needs (checkpoints|the model parallel layout)"):
        attach(g, d, *adams(g, d), await_hub=True, **options)


def train_with_a_late_site(rank, main_has_data, lag, stop_step, return_step, folder):
    """Site 2 stops until site 1 has reached ``return_step``. The run ends eight epochs after its return."""
    g, d = torch.nn.Linear(1, 1), mlp(1, 8, 1)
    g.load_state_dict({"weight": torch.ones(1, 1), "bias": torch.zeros(1)})
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 0.0) for network in (g, d))
    options = {"main_has_data": main_has_data, "every": 1, "codec": "none", "patience_s": 0.5}
    excuse_only_stopped_sites(folder)
    gan = attach(g, d, g_sgd, d_sgd, method="ac-gan", pipeline=lag, **options)
    d[0].bias.data.fill_(rank)
    has_paused = False
    while not (folder / f"end {gan.epoch}").exists():
        loader = torch.arange(1.0 * STEPS).view(-1, 1, 1) if rank or main_has_data else None
        for number, fake in gan.samples(loader, torch.neg):
            assert fake == -number
            descend(g_sgd, fake.sum())
            if rank == 1 and gan.step >= return_step:
                (folder / "return").touch()
            if rank == 2 and gan.step >= return_step and not any(folder.glob("end*")):
                (folder / f"end {gan.epoch + 8}").touch()
            if rank == 2 and gan.step >= stop_step and not has_paused:
                has_paused = True
                stop_site(rank, until=folder / "return")
    gan.close()
    return gan.step, gan.stats()["step_shares"], d[0].bias[0].item()


@pytest.mark.parametrize(
    ("main_has_data", "lag", "stop_step", "return_step"),
    [(False, 2, 1, 6), (True, 0, 3, 40), (True, 3, STEPS - 1, 15), (False, "auto", STEPS - 2, 30)],
)
def test_the_others_go_on_without_a_late_site_until_it_has_caught_up(
    main_has_data, lag, stop_step, return_step, tmp_path
):
    (steps, shares, _), *sites = run_ranks(
        train_with_a_late_site, 4, main_has_data, lag, stop_step, return_step, tmp_path
    )
    assert steps % STEPS == 0
    assert 0 < shares[2] <= 1 - (return_step - stop_step - 1) / steps
    for site_steps, _, bias in sites:
        assert site_steps == steps
        assert bias == pytest.approx(1.5 if main_has_data else 2, abs=0.01)  # the gossip has kept the mean


def wait_to_be_named(rank, stuck_site, folder):
    mock.patch.object(standby, "STALL_S", 0.1).start()
    logging.getLogger("dance.gan").addHandler(logging.FileHandler(folder / "log"))
    g, d = mlp(4, 8, 3), mlp(3, 8, 1)
    gan = attach(g, d, *adams(g, d), method="ac-gan", pipeline=LAG, main_has_data=True, every=1)
    for batch, _ in gan.samples(range(STEPS), lambda _: torch.zeros(2, 4)):
        if (rank, batch) == (stuck_site, 4):
            wait_for(lambda: f"for site {rank};" in (folder / "log").read_text())
    gan.close()


@pytest.mark.parametrize("stuck_site", [0, 2])
def test_a_stuck_site_is_named(stuck_site, tmp_path):
    run_ranks(wait_to_be_named, 3, stuck_site, tmp_path)
    assert "patience_s" in (tmp_path / "log").read_text()


def train_with_patience(rank, is_late_between_epochs, folder):
    """Site 2 has the longest loader, and pauses until site 1 has gone on. Each site trains its own row."""
    g, d = torch.nn.Embedding(3, 2), mlp(2, 1)
    g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 0.0) for network in (g, d))
    used = []
    if rank == 0:
        g_sgd.register_step_pre_hook(lambda *_: used.append(bool(g.weight.grad[2].any())))
    options = {"codec": "none", "every": 1, "patience_s": 0.3, "checkpoints": folder}
    excuse_only_stopped_sites(folder)
    gan = attach(g, d, g_sgd, d_sgd, method="ac-gan", pipeline=4, **options)
    unsaved_steps = []
    for epoch in range(3):
        for _, fake in gan.samples(range([0, 3, 60][rank]), lambda _: torch.tensor([rank])):
            descend(g_sgd, fake.sum())
            if rank == 1 and (epoch == 2 if is_late_between_epochs else gan.step >= 20):
                (folder / "return").touch()
            if rank == 2 and gan.step >= 5 and not is_late_between_epochs:
                stop_site(rank, until=folder / "return")
        if rank == 1 and not any(folder.glob(f"*-{gan.step:08d}/rank-0001.json")):
            unsaved_steps.append(gan.step)
        if rank == 2:
            stop_site(rank, until=folder / "return")
    gan.close()
    return gan.step, unsaved_steps, round(gan.step * gan.stats()["step_shares"][2]), sum(used)


@pytest.mark.parametrize("is_late_between_epochs", [False, True])
def test_patience_keeps_all_steps_and_checkpoints_and_counts_only_feedback(is_late_between_epochs, tmp_path):
    hub, site, _ = run_ranks(train_with_patience, 3, is_late_between_epochs, tmp_path)
    steps, _, reported_steps, true_steps = hub
    assert steps == 180
    assert site[1] == []
    assert 0 < reported_steps <= true_steps


def test_the_sites_do_not_await_a_hub_without_a_checkpoint(tmp_path):
    with faults.nodes(partial(script_that_fails, True, tmp_path), 0, 1, 2) as running:
        running.tell("in the first", 0)
        running.next(0)
        running.signal(signal.SIGKILL, 0)
        for message in running.next(1, 2):
            assert "G-Node (rank 0) was lost" in message
