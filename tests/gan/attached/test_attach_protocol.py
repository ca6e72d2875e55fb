"""The requests of sites to the G-Node: how they travel, which are refused, and whose settings decide."""

from __future__ import annotations

import dataclasses
import json
import math
from unittest.mock import patch

import pytest
import torch
from clocks import stopped_clock
from msgspec.structs import replace
from processes import run_once
from torch import nn

from dance.base.records import convert
from dance.errors import PeerError, blame_sender
from dance.gan import attach
from dance.gan.attached.ac_gan import protocol
from dance.gan.attached.ac_gan.protocol import (
    Answer,
    Call,
    CallResult,
    Change,
    Close,
    Finite,
    GeneratorSize,
    Gradients,
    Hello,
    Meeting,
    Norms,
    Question,
    Step,
    StepReport,
)
from dance.gan.attached.ac_gan.stub.updates import take_result
from dance.gan.attached.base.modes import CallModes
from dance.gan.attached.diagnostics import habits
from dance.gan.attached.links.wire import to_values
from dance.gan.common import trees

SIZE = GeneratorSize(modules=1, parameters=2)
HELLO = Hello(2, 5, 10, 1.0, 123, is_direct=True, has_trained=False, has_main_in_ring=False)
MODES = CallModes([True], [True, False], [(0, "temperature", 0.5)], "bfloat16", is_grad_enabled=True)
CALL = Call(7, MODES, None, ([torch.ones(1)], {"label": 3}))
GRADIENTS = Gradients([[(7, 0)]], True, 1.0, [0], [[torch.ones(1)]])


def ask(*requests):
    return Question(3, list(requests), [7], is_aside=False, may_be_alone=False)


def encode(*sent):
    structure, tensors = trees.split(to_values(list(sent)))
    return trees.join(json.loads(json.dumps(structure)), tensors)


def decode(values):
    with blame_sender(1):
        received = convert(values, list[protocol.SiteMessage])
        for message in received:
            protocol.check_message(message, SIZE)
    return received


def test_all_requests_arrive_as_they_were_sent():
    updates = [
        GRADIENTS,
        Change([(1, "clamp_", [None, 1.0])]),
        Step([{"lr": 0.1, "betas": (0.5, 0.9)}], 4, [0, 1]),
    ]
    report = StepReport(updates, {6: CALL}, None, [7], 1, 2, None, False, None, True)
    questions = [ask(*updates, CALL), ask(Norms(math.inf)), ask(Finite()), ask(Meeting(False)), ask(*updates)]
    sent = [HELLO, report, *questions, Close()]
    assert decode(encode(*sent)) == sent


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (replace(HELLO, weight=math.nan), "weight: .*nan"),
        (replace(HELLO, loader_length=-1), "loader_length: .*-1"),
        (ask(Meeting("yes")), "got 'yes'"),
        (ask(Norms(None)), "got None"),
        (ask(replace(CALL, inputs=None)), "inputs: .*got None"),
        (ask(replace(CALL, inputs=(1, 2))), "inputs.*got 1"),
        (ask(replace(CALL, modes=dataclasses.replace(MODES, training=[]))), "1 modules"),
        (ask(replace(CALL, modes=dataclasses.replace(MODES, autocast_dtype="float3"))), "float3"),
        (
            ask(replace(CALL, modes=dataclasses.replace(MODES, attributes=[(1, "temperature", 0.5)]))),
            "index 1",
        ),
        (ask(replace(GRADIENTS, feedback=[[]])), "one gradient per output"),
        (ask(replace(GRADIENTS, feedback=[[1.0]])), "Tensor"),
        (ask(Change([(0, "resize_", [1.0])])), "resize_"),
        (ask(Change([(-1, "mul_", [1.0])])), "index -1"),
        (ask(Step([{}], 0, [2])), "index 2"),
        (ask(CALL, GRADIENTS), "goes on after its query"),
    ],
)
def test_an_invalid_request_names_its_site(message, reason):
    with pytest.raises(PeerError, match=f"node 1 sent an invalid message.*{reason}"):
        decode(encode(message))


@pytest.mark.parametrize(
    "parts", [[None], [[[], 0]], [{"type": "Rest"}], [{"type": "Close"}, {"type": "Finite"}], [{}]]
)
def test_a_malformed_message_is_refused(parts):
    with pytest.raises(PeerError, match="node 1 sent an invalid message"):
        decode(parts)


def test_an_answer_of_another_type_is_refused():
    [answer] = convert(encode(Answer(3, True, None, is_aside=False)), list[protocol.Reply])
    with pytest.raises(PeerError, match="node 0 sent an invalid message"):
        take_result(CallResult, answer)


def attach_identity(rank):
    """Returns a GAN whose generator returns its input, that generator, and its optimizer."""
    generator = nn.PReLU(init=1.0)
    discriminator = nn.Linear(1, 1)
    g_optimizer = torch.optim.SGD(generator.parameters(), 0.0)
    d_optimizer = torch.optim.SGD(discriminator.parameters(), 0.0)
    gan = attach(
        generator,
        discriminator,
        g_optimizer,
        d_optimizer,
        layout="model-parallel",
        codec="int4",
        share_data=True,
    )
    torch.manual_seed(rank)
    return gan, generator, g_optimizer


def find_exact_calls(rank):
    gan, generator, _ = attach_identity(rank)
    images = torch.rand(4, 1, 32, 32)
    exact_calls = set()

    def call_in_all_modes(place):
        for mode in ("train", "eval"):
            generator.train(mode == "train")
            for grad_mode in (torch.enable_grad, torch.no_grad):
                with grad_mode():
                    if torch.equal(generator(images), images):
                        exact_calls.add(f"{place} {mode} {grad_mode.__name__}")

    for _ in gan.batches(range(1) if rank else None):
        call_in_all_modes("inside")
    call_in_all_modes("outside")
    gan.close()
    return sorted(exact_calls)


def step_with_rank_as_rate(rank):
    gan, _, optimizer = attach_identity(rank)
    optimizer.param_groups[0]["lr"] = float(rank)
    for _ in gan.batches(range(rank) if rank else None):
        optimizer.step()
    gan.close()
    return optimizer.param_groups[0]["lr"]


def outlast_sites(rank):
    gan, _, _ = attach_identity(rank)
    try:
        for _ in range(1 if rank else 2000):
            list(gan.batches(range(3) if rank else None))
    except RuntimeError as error:
        return str(error)
    finally:
        gan.close()
    return None


def count_with_stats(rank):
    gan, _, _ = attach_identity(rank)
    while gan.step < 7:
        list(gan.batches(range(rank + 1) if rank else None))
    gan.close()
    return gan.stats()["steps"]


def run_scripts(rank, _):
    results = {
        "exact calls": find_exact_calls(rank),
        "rate": step_with_rank_as_rate(rank),
        "steps": count_with_stats(rank),
    }
    with stopped_clock(habits):
        results["early stop"] = outlast_sites(rank)
    with patch.object(habits, "_MAX_IDLE_S", 0.0):
        results["endless loop"] = outlast_sites(rank)
    return results


@pytest.mark.processes
def test_only_calls_that_train_nothing_travel_exactly():
    exact_calls = run_once(run_scripts, 3)[1]["exact calls"]
    assert exact_calls == [
        "inside eval no_grad",
        *(f"outside {mode} {grad}" for mode in ("eval", "train") for grad in ("enable_grad", "no_grad")),
    ]


@pytest.mark.processes
def test_the_site_with_the_longest_loader_sets_the_learning_rate():
    assert run_once(run_scripts, 3)[0]["rate"] == 2.0


@pytest.mark.processes
def test_an_endless_loop_at_rank_0_is_refused_with_a_remedy_that_works():
    results = run_once(run_scripts, 3)
    assert "gan.step" in results[0]["endless loop"]
    assert [result["steps"] for result in results] == [9, 9, 9]


@pytest.mark.processes
def test_rank_0_finishes_its_epochs_after_the_sites_have_stopped_early():
    assert run_once(run_scripts, 3)[0]["early stop"] is None
