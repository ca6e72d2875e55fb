"""What torch can do with a plain BatchNorm it can do with one that sees all sites, or that blends."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.autograd import forward_ad, functional
from torch.nn import functional as F  # noqa: N812

from dance.batch_norm import AllSitesNorm
from dance.batch_norm.blended import normalize_blended

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
BATCH = torch.randn(6, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Network = Callable[[Tensor], Tensor]


def make_network(**options: Any) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4, **options), nn.Tanh(), nn.Linear(4, 1)).double()


def differentiate_forward(network: Network) -> Tensor:
    with forward_ad.dual_level():
        return forward_ad.unpack_dual(network(forward_ad.make_dual(BATCH, BATCH.cos()))).tangent


def differentiate_thrice(network: Network) -> Tensor:
    """The oracle is BatchNorm by its formula, since torch's own kernel has only two right derivatives."""
    batch = BATCH.clone().requires_grad_()
    result = network(batch)
    for _ in range(3):
        (result,) = torch.autograd.grad(result.sin().sum(), batch, create_graph=True)
    return result


WAYS = {
    "func.grad": lambda network: torch.func.grad(lambda batch: network(batch).sum())(BATCH),
    "func.jacfwd": lambda network: torch.func.jacfwd(network)(BATCH),
    "forward mode": differentiate_forward,
    "jacobian": lambda network: functional.jacobian(network, BATCH, vectorize=True),
    "hessian": lambda network: functional.hessian(lambda batch: network(batch).sum(), BATCH, vectorize=True),
    "fullgraph": lambda network: torch.compile(network, fullgraph=True, backend="eager")(BATCH),
}
WAY_NAMES = [pytest.param(way, marks=[pytest.mark.medium] * (way == "fullgraph")) for way in WAYS]


@pytest.mark.parametrize("way", [way for way in WAY_NAMES if way.values[0] not in ("jacobian", "hessian")])
def test_a_tool_that_would_keep_the_sites_apart_is_refused(way: str) -> None:
    network = make_network(track_running_stats=False)
    norm = AllSitesNorm([network])
    with pytest.raises(Exception, match=r'only this site\'s batch.*batch_norm="local"'):  # torch may wrap it
        WAYS[way](network)
    norm.remove()


@pytest.mark.parametrize("way", ["jacobian", "hessian"])
def test_a_vectorized_backward_pass_takes_its_own_sums(way: str) -> None:
    network = make_network(track_running_stats=False)
    expected = WAYS[way](copy.deepcopy(network))
    norm = AllSitesNorm([network])
    with pytest.warns(UserWarning, match="uses this site's sums"):
        torch.testing.assert_close(WAYS[way](network), expected)
    norm.remove()


@pytest.mark.parametrize("way", [way for way in WAY_NAMES if "func" not in way.values[0]])
def test_blending_stays_itself(way: str) -> None:
    """Two rows of -1 and 1 have the first running statistics. torch.func refuses to change any."""
    others = torch.tensor([[-1.0] * 3, [1.0] * 3], dtype=torch.float64)
    expected = WAYS[way](
        lambda batch: F.batch_norm(torch.cat([batch, others]), None, None, training=True)[:6].sin()
    )
    blend = partial(normalize_blended, nn.BatchNorm1d(3).double(), share=6 / 8)
    torch.testing.assert_close(WAYS[way](lambda batch: blend(batch).sin()), expected)


def test_third_derivatives() -> None:
    network = make_network()

    def spell_out(batch: Tensor) -> Tensor:
        hidden = network[0](batch)
        return network[2:]((hidden - hidden.mean(0)) / (hidden.var(0, correction=0) + 1e-5).sqrt())

    norm = AllSitesNorm([network])
    torch.testing.assert_close(differentiate_thrice(network), differentiate_thrice(spell_out))
    norm.remove()


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore::torch.jit.TracerWarning")
def test_a_network_in_train_mode_is_scripted_traced_and_exported_as_a_plain_one() -> None:
    network = make_network()
    expected = make_network()(BATCH)
    norm = AllSitesNorm([network])
    exported = torch.export.export(network, (BATCH,)).module()
    strict = torch.export.export(network, (BATCH,), strict=True).module()
    others = [exported, strict]
    if hasattr(torch.jit, "script"):  # torch 2.16 has no TorchScript
        others += [torch.jit.script(network), torch.jit.trace(network, BATCH)]
    for other in others:
        torch.testing.assert_close(other(BATCH), expected)
    norm.remove()
