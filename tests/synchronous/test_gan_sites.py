"""The synchronous GAN survives lost sites by the code of the plain loop."""

from __future__ import annotations

import os
import signal
import time
from dataclasses import dataclass, replace
from pathlib import Path

import faults
import pytest
import torch
import torch.distributed as dist
from own_gans import d_loss, descend, mlp
from plain_loop import ALL, prepare_fault, record_log, running, start
from torch import nn
from torch.nn import functional as F  # noqa: N812

from dance.distributed.members import Members
from dance.errors import PeerError
from dance.gan import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]
STEPS = 5  # of an epoch
SURVIVORS = (0, 2)


@dataclass(frozen=True, kw_only=True)
class Script:
    """With ``awaits_return`` the run ends once all have trained together after a loss."""

    epochs: int = 3
    awaits_return: bool = False
    codec: str = "none"
    batch_norm: str | None = None
    min_sites: int = 1
    folder: Path | None = None
    timeout_s: float = 5.0
    phase: str = ""
    at_step: int = 7
    fault: str = "kill"
    burst_s: float = 0.0


class Game:
    def __init__(self, script):
        torch.manual_seed(0)
        norm = nn.Identity if script.batch_norm is None else nn.BatchNorm1d
        self.g, self.d = mlp(4, 48, 48, norm=norm), mlp(48, 48, 1, norm=norm)
        # Adam's step is continuous in the gradient only with such an epsilon.
        self.g_adam, self.d_adam = (
            torch.optim.Adam(net.parameters(), 1e-2, eps=1e-2) for net in (self.g, self.d)
        )
        self.by_step = torch.optim.lr_scheduler.ExponentialLR(self.g_adam, 0.99)
        self.by_epoch = torch.optim.lr_scheduler.ExponentialLR(self.d_adam, 0.9)

    def play(self, step, d_sites, g_sites):
        real, noise = draw(step, d_sites)
        descend(self.d_adam, d_loss(self.d(real), self.d(self.g(noise).detach())))
        descend(self.g_adam, F.softplus(-self.d(self.g(draw(step, g_sites)[1]))).mean())
        self.by_step.step()

    def read_weights(self):
        states = (*self.g.state_dict().values(), *self.d.state_dict().values())
        return torch.cat([values.flatten() for values in states if values.is_floating_point()]).tolist()


def draw(step, sites):
    seeds = [torch.Generator().manual_seed(10 * step + site) for site in sites]
    return torch.cat([torch.randn(8, 52, generator=seed) for seed in seeds]).split([48, 4], 1)


def train(port, node, say, hear):
    script = hear()
    os.environ["WORLD_SIZE"] = "3"
    game = Game(script)
    torch.manual_seed(node)
    members = Members(dist.TCPStore("127.0.0.1", port), node, ALL, timeout_s=script.timeout_s)
    log = record_log()
    steps = []
    strike_if_due = prepare_fault(script, game, lambda: steps and steps[-1] >= script.at_step, say, hear)
    options = {
        "codec": script.codec,
        "batch_norm": script.batch_norm or "auto",
        "min_sites": script.min_sites,
    }
    networks = (game.g, game.d, game.g_adam, game.d_adam)
    try:
        gan = attach(*networks, method="synchronous", members=members, checkpoints=script.folder, **options)
        ending = nn.Module()  # a site that joins copies it
        ending.register_buffer("epochs", torch.tensor(10**4 if script.awaits_return else script.epochs))
        ending.register_buffer("has_lost", torch.tensor(False))
        gan.register_for_checkpointing(by_step=game.by_step, by_epoch=game.by_epoch, ending=ending)
        while gan.epoch < (ending.epochs if script.awaits_return else script.epochs):
            for _ in gan.batches(range(STEPS)):
                steps.append(gan.step)
                time.sleep(0.05)
                strike_if_due()
                game.play(gan.step, [node], [node])
                ending.has_lost |= gan.stats()["nodes"] != ALL
                if ending.has_lost and gan.stats()["nodes"] == ALL:
                    ending.epochs.clamp_(max=gan.epoch + 2)
            game.by_epoch.step()
    except PeerError as error:
        members.close()
        say(error)
        return
    rates = [adam.param_groups[0]["lr"] for adam in (game.g_adam, game.d_adam)]
    gan.close()
    say(
        {
            "weights": game.read_weights(),
            "rates": rates,
            "end": (gan.epoch, gan.step),
            "steps": steps,
            "log": log,
        }
    )


def check(results):
    for result in results:
        assert isinstance(result, dict), result
        assert (result["weights"], result["end"]) == (results[0]["weights"], results[0]["end"])
        assert result["steps"] == sorted(set(result["steps"]))
        epochs, steps = result["end"]
        assert steps == STEPS * epochs
        assert result["rates"] == pytest.approx([1e-2 * 0.99**steps, 1e-2 * 0.9**epochs])
        assert not any("They now take the state" in message for message, _ in result["log"])


@pytest.mark.parametrize(("phase", "d_sites"), [("computing", SURVIVORS), ("before the update", ALL)])
def test_each_optimizer_steps_on_the_batches_of_the_sites_that_took_part(phase, d_sites):
    script = Script()
    with running({0: script, 1: replace(script, phase=phase), 2: script}, train) as nodes:
        results = nodes.next(*SURVIVORS)
    check(results)
    central = Game(script)
    for step in range(3 * STEPS):
        sites = ALL if step < script.at_step else SURVIVORS
        central.play(step, d_sites if step == script.at_step else sites, sites)
        if step % STEPS == STEPS - 1:
            central.by_epoch.step()
    # Gradients below 1 round by 1e-7, and each of 30 updates multiplies that by at most lr / eps = 1.
    assert results[0]["weights"] == pytest.approx(central.read_weights(), abs=1e-5)


@pytest.mark.parametrize(
    ("victim", "fault", "batch_norm", "has_folder"),
    [
        (1, "kill", "all-sites", False),
        (0, "kill", "exact", True),
        (1, "kill", None, True),
        (0, "pause", "all-sites", True),
    ],
)
def test_a_site_catches_up_while_the_others_train(victim, fault, batch_norm, has_folder, tmp_path):
    folder = tmp_path if has_folder else None
    script = Script(awaits_return=True, codec="lowrank:bits=1", batch_norm=batch_norm, folder=folder)
    scripts = dict.fromkeys(ALL, script)
    scripts[victim] = replace(script, phase="computing", fault=fault)
    scripts[2] = replace(script, phase="computing", fault="report", at_step=12)
    with running(scripts, train) as nodes:
        nodes.next(victim, 2)
        if fault == "kill":
            start(nodes, victim, replace(script, burst_s=0.2))
        else:
            nodes.signal(signal.SIGCONT, victim)
        results = nodes.next(*ALL)
    check(results)
    *_, (paths,) = (args for message, args in results[victim]["log"] if "that differed" in message)
    assert all("running_" in path or "riders" in path for path in paths)  # only statistics of BatchNorm


def test_too_few_sites_save_and_stop_and_all_resume(tmp_path):
    script = Script(min_sites=3, folder=tmp_path, codec="lowrank:bits=1")
    with running({0: script, 1: replace(script, phase="computing"), 2: script}, train) as nodes:
        assert all("min_nodes is 3" in str(error) for error in nodes.next(*SURVIVORS))
        for node in ALL:
            start(nodes, node, script)
        results = nodes.next(*ALL)
    check(results)
    assert results[1]["steps"][0] == script.at_step


def test_a_site_returns_to_a_run_with_min_sites():
    script = Script(min_sites=2, awaits_return=True)
    witness = replace(script, phase="computing", fault="report", at_step=9)
    with running({0: script, 1: replace(script, phase="computing"), 2: witness}, train) as nodes:
        nodes.next(1, 2)
        start(nodes, 1, script)
        check(nodes.next(*ALL))


def test_all_sites_resume_from_their_folder_bit_for_bit(tmp_path):
    script = Script(codec="lowrank:bits=1", batch_norm="all-sites")
    results = []
    for folder, epochs in ((None, 3), (tmp_path, 2), (tmp_path, 3)):
        with running(dict.fromkeys(ALL, replace(script, folder=folder, epochs=epochs)), train) as nodes:
            results.append(nodes.next(*ALL))
    check(results[0] + results[2])
    assert results[2][0]["steps"][0] == 2 * STEPS


class Warmup:
    """A scheduler without torch's base class."""

    def __init__(self, optimizer):
        self.optimizer, self.count = optimizer, 0

    def step(self):
        self.count += 1
        self.optimizer.param_groups[0]["lr"] = 1e-5 * self.count

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


def count_steps_in_objects(port, node, say, hear):
    """Two modules stand for moving averages. Only rank 0 updates the first of them."""
    folder, is_first_process = hear()
    os.environ["WORLD_SIZE"] = "3"
    game = Game(Script())
    torch.manual_seed(node)
    members = Members(dist.TCPStore("127.0.0.1", port), node, ALL, timeout_s=30.0)
    gan = attach(
        game.g, game.d, game.g_adam, game.d_adam, method="synchronous", members=members, checkpoints=folder
    )
    at_main, at_all, warmup = nn.BatchNorm1d(1), nn.BatchNorm1d(1), Warmup(game.d_adam)
    gan.register_for_checkpointing(at_main=at_main, at_all=at_all, warmup=warmup, by_step=game.by_step)
    own_steps = 0
    is_over = False
    while not is_over:
        for _ in gan.batches(range(STEPS)):
            if is_first_process and gan.step == STEPS + 1:
                say("about to fail")
                hear()
            time.sleep(0.2)
            game.play(gan.step, [node], [node])
            warmup.step()
            own_steps += 1
            at_all.num_batches_tracked += 1
            if gan.is_main:
                at_main.num_batches_tracked += 1
        is_over = gan.step > STEPS and gan.stats()["nodes"] == ALL
    gan.close()
    say(
        (gan.step, own_steps, int(at_main.num_batches_tracked), int(at_all.num_batches_tracked), warmup.count)
    )


def test_a_restarted_rank_0_copies_common_objects_and_keeps_its_own_moving_average(tmp_path):
    with faults.nodes(count_steps_in_objects, *ALL) as nodes:
        nodes.tell((tmp_path, False), 1, 2)
        nodes.tell((tmp_path, True), 0)
        nodes.next(0)
        nodes.signal(signal.SIGKILL, 0)
        nodes.start(0)
        nodes.tell((tmp_path, False), 0)
        (steps, own_steps, at_main, at_all, warmup), *_ = nodes.next(*ALL)
    assert STEPS + own_steps == at_main < steps == at_all == warmup
