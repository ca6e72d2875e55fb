"""A trainer with members chooses between equal buffers after every step, and fewer bytes."""

import pytest
import torch
import torch.distributed as dist
from faults import SILENCE_S
from processes import run_ranks
from torch import nn

from dance.distributed.members import Members
from dance.integrations.synchronous.node import Node, Options

CHANNELS = 500
BUFFER_NBYTES = 2 * CHANNELS * 4


def train(rank, port, options):
    """Returns the bytes of the 13th step, and the running mean after it."""
    members = Members(dist.TCPStore("127.0.0.1", port), rank, range(2), timeout_s=SILENCE_S)
    torch.manual_seed(rank)
    model = nn.BatchNorm1d(CHANNELS)
    model.register_buffer("mask", torch.ones(CHANNELS, CHANNELS).tril())
    sgd = torch.optim.SGD(model.parameters(), 0.1)
    node = Node(Options.parse("sign", {"members": members, **options}), model, [sgd], 1)
    totals = []
    while node.begin_step(13):
        sgd.zero_grad()
        model(torch.randn(4, CHANNELS)).square().mean().backward()
        sgd.step()
        node.run.end_step()
        totals.append(node.stats()["bytes_sent"])
        mean = model.running_mean.clone()
    node.close()
    return totals[-1] - totals[-2], mean


@pytest.mark.processes
@pytest.mark.parametrize(("options", "are_sent"), [({}, True), ({"equal_buffers": False}, False)])
def test_buffers_travel_in_every_step_unless_the_script_declines(options, are_sent):
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    (nbytes, mean), (_, other_mean) = run_ranks(train, 2, store.port, options)
    assert (nbytes > BUFFER_NBYTES) == are_sent
    assert nbytes < CHANNELS * CHANNELS  # a quarter of the mask, which is constant and so never travels
    assert torch.equal(mean, other_mean) == are_sent
