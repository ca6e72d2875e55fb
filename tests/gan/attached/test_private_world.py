"""The default group that `attach` forms passes a script's sums, and no gather of a metrics library."""

from __future__ import annotations

import os
from functools import partial

import faults
import pytest
import torch
import torch.distributed as dist
from own_gans import adams, d_loss, descend, mlp

from dance.gan import attach

pytestmark = pytest.mark.processes
WORLD = 2


def script(variables, options, port, node, say, _hear):
    os.environ.update(variables, RANK=str(node), WORLD_SIZE=str(WORLD), GLOO_SOCKET_IFNAME="lo")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), TORCHELASTIC_USE_AGENT_STORE="True")
    g, d = mlp(4, 3), mlp(3, 1)
    g_adam, d_adam = adams(g, d)
    gan = attach(g, d, g_adam, d_adam, **options)
    totals = []
    for real, fake in gan.samples(torch.rand(3, 8, 3), inputs=lambda real: gan.randn(len(real), 4)):
        descend(d_adam, d_loss(d(real), d(fake.detach())))
        descend(g_adam, -d(fake).mean())
        total = torch.tensor(node + 1.0)
        dist.all_reduce(total)
        totals.append(float(total))
    names = [f"rank {node}"]
    dist.broadcast_object_list(names)
    dist.barrier()
    features = torch.ones(2)
    gathers = [
        partial(dist.all_gather, [torch.empty(2) for _ in range(WORLD)], features),
        partial(dist.all_gather_into_tensor, torch.empty(2 * WORLD), features),
        partial(dist.all_gather_object, [None] * WORLD, features),
        partial(dist.gather_object, features, [None] * WORLD if node == 0 else None),
    ]
    for gather in gathers:
        with pytest.raises(ValueError, match="sync_on_compute=False"):
            gather()
    result = dist.get_rank(), dist.get_world_size(), totals, names
    gan.close()
    say(result)


@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize("variables", [{"TORCHELASTIC_RUN_ID": "test"}, {}], ids=["torchrun", "members"])
@pytest.mark.parametrize(
    "options",
    [{"method": "ac-gan", "pipeline": 1}, {"method": "synchronous"}, {"layout": "data-parallel"}],
    ids=str,
)
def test_sums_pass_and_gathers_are_refused(variables, options):
    with faults.nodes(partial(script, variables, options), 0, 1) as running:
        assert running.next(0, 1) == [(rank, WORLD, [3.0] * 3, ["rank 0"]) for rank in range(WORLD)]
