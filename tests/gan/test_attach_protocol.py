"""The requests of sites to the G-Node: how they travel, which are refused, and whose settings decide."""

from __future__ import annotations

import json
import math
from dataclasses import replace

import pytest
import torch

from dance.errors import PeerError
from dance.gan.attached import protocol, trees
from dance.gan.attached.modes import CallModes
from dance.gan.attached.protocol import Begin, Call, Change, Close, Done, Envelope, Gradients, Norms, Step

SIZE = protocol.GeneratorSize(modules=1, parameters=2)
HEADER = protocol.Header(live_calls=[7], traffic_nbytes=100)
MODES = CallModes([True], [True, False], [(0, "temperature", 0.5)], "bfloat16", is_grad_enabled=True)
CALL = Call(7, MODES, None, ([torch.ones(1)], {"label": 3}))
GRADIENTS = Gradients([[(7, 0)]], True, 1.0, [0], [[torch.ones(1)]])


def transmit(envelopes):
    message = []
    for part in protocol.encode_requests(HEADER, envelopes):
        structure, tensors = trees.split(part.value)
        message.append(trees.join(json.loads(json.dumps(structure)), tensors))
    return protocol.decode_requests(1, message, SIZE)


def test_all_requests_arrive_as_they_were_sent():
    requests = [
        Begin(10, 1.0, 0, 123),
        Done(False),
        CALL,
        GRADIENTS,
        Norms(math.inf),
        Change([(1, "clamp_", [None, 1.0])]),
        Step([{"lr": 0.1, "betas": (0.5, 0.9)}], 4, [0, 1]),
        Close(),
    ]
    envelopes = [Envelope(2, 5, request) for request in requests]
    assert transmit(envelopes) == (HEADER, envelopes)


@pytest.mark.parametrize(
    ("invalid_request", "reason"),
    [
        (Begin(10, math.nan, 0, 0), "weight nan"),
        (Begin(-1, 1.0, 0, 0), "length -1"),
        (Done("yes"), "got str"),
        (Norms(None), "got NoneType"),
        (replace(CALL, inputs=None), "4 fields"),
        (replace(CALL, modes=replace(MODES, training=[])), "1 modules"),
        (replace(CALL, modes=replace(MODES, autocast_dtype="float3")), "float3"),
        (replace(CALL, modes=replace(MODES, attributes=[(1, "temperature", 0.5)])), "index 1"),
        (replace(GRADIENTS, feedback=[[]]), "one gradient per output"),
        (replace(GRADIENTS, feedback=[[1.0]]), "Tensor"),
        (Change([(0, "resize_", [1.0])]), "resize_"),
        (Change([(-1, "mul_", [1.0])]), "index -1"),
        (Step([{}], 0, [2]), "index 2"),
    ],
)
def test_an_invalid_request_names_its_site(invalid_request, reason):
    with pytest.raises(PeerError, match=f"node 1 sent an invalid message.*{reason}"):
        transmit([Envelope(0, 0, invalid_request)])


@pytest.mark.parametrize(
    "message",
    [
        [],
        [[[], 0]],
        [None, [0, 0, "Close"], None],
        [[[], 0], [0, 0, "Rest"], None],
        [[[], 0], [0, -2, "Close"], None],
    ],
)
def test_a_malformed_message_is_refused(message):
    with pytest.raises(PeerError, match="node 1 sent an invalid message"):
        protocol.decode_requests(1, message, SIZE)


def test_an_answer_of_another_type_is_refused():
    with pytest.raises(PeerError, match="node 0 sent an invalid message"):
        protocol.decode_answer(protocol.CallResult, True)
