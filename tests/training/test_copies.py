"""Copies and pickles: of what trains, which go on as the original does, and of packets and errors, which
worker processes send home.
"""

from __future__ import annotations

import copy
import io
import pickle
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from typing import Any

import numpy as np
import pytest
import torch
from ddp_terms import Terms, backward, coefficients, same, wrap
from processes import run_ranks
from torch.optim.swa_utils import AveragedModel

import dance
from dance.codecs import CODECS
from dance.local_sgd import LocalSGD
from dance.policy.per_layer import for_tensor

pytestmark = pytest.mark.processes


def pickled(thing: Any) -> Any:
    return pickle.loads(pickle.dumps(thing))


def saved(thing: Any) -> Any:
    file = io.BytesIO()
    torch.save(thing, file)
    file.seek(0)
    return torch.load(file, weights_only=False)


WAYS: tuple[Callable[[Any], Any], ...] = (copy.deepcopy, pickled, saved)


def test_copies_go_on_as_the_original_does() -> None:
    for answers in run_ranks(_go_on, 2):
        assert all(answers.values()), answers


def _go_on(rank: int) -> dict[str, bool]:
    answers = {}
    for codec in ("topk:ratio=0.05", "powersgd:rank=2"):
        ddp = wrap(Terms())
        state = dance.ddp.attach(ddp, codec, rules={"norm.*": "int8"}, min_bytes=0)
        for step in range(2):
            backward(ddp, coefficients(rank, step))
        copies = [way(ddp) for way in WAYS]
        averaged = AveragedModel(ddp)
        given = coefficients(rank, 2)
        uncompressed = backward(copies[0], given)  # a copy serves nobody until it is attached
        counted = state.stats()["calls"]
        for each in copies:
            dance.ddp.attach(each, codec, rules={"norm.*": "int8"}, min_bytes=0)
        answers[f"{codec}: counts are its own"] = state.stats()["calls"] == counted
        expected = backward(ddp, given)
        answers[f"{codec}: same step"] = all(same(expected, backward(each, given)) for each in copies)
        answers[f"{codec}: alone"] = not same(expected, uncompressed)
        averaged.update_parameters(ddp)
        again = dance.ddp.attach(wrap(ddp.module), state=copy.deepcopy(state))
        again.forget_step()  # there was none since
        answers[f"{codec}: a copied state"] = same(
            again.state_dict()["residuals"]["residuals"], state.state_dict()["residuals"]["residuals"]
        )
    for name, make in PARTS.items():
        model = torch.nn.Sequential(torch.nn.Linear(20, 30), torch.nn.BatchNorm1d(30))
        part = make(model)
        _descend(model, part, rank, 3)
        pairs = [way((model, part)) for way in WAYS]
        _descend(model, part, rank, 3)
        for pair in pairs:
            _descend(*pair, rank, 3)
            answers[f"{name}: {len(answers)}"] = same(model.state_dict(), pair[0].state_dict())
    return answers


PARTS: dict[str, Callable[[torch.nn.Module], Any]] = {
    "local sgd": partial(LocalSGD, every=2, codec="sign"),
    "gossip": lambda model: dance.ChocoGossip(
        {name: each for name, each in model.named_parameters() if each.ndim == 2},
        dance.topology.complete(2),
        "topk:ratio=0.1",
    ),
}


def _descend(model: torch.nn.Module, part: Any, rank: int, steps: int) -> None:
    generator = torch.Generator().manual_seed(rank)
    for _ in range(steps):
        model.zero_grad()
        (model(torch.randn(8, 20, generator=generator)) - 1.0).square().mean().backward()
        with torch.no_grad():
            for each in model.parameters():
                each -= 0.1 * each.grad  # type: ignore[operator]
        part.step()


@pytest.mark.parametrize("codec", [text for kind in CODECS for text in kind.examples])
def test_packets_and_their_headers_are_copied_whole(codec: str) -> None:
    x = np.random.default_rng(0).standard_normal((30, 41), dtype=np.float32)
    for array in (x, torch.from_numpy(x).bfloat16()):
        packet = dance.encode(array, codec, seed=3)
        packet.round, packet.sender = 5, 6
        for way in (copy.copy, *WAYS):
            again = way(packet)
            assert again.to_bytes() == packet.to_bytes()
            assert (again.shape, again.dtype, again.codec) == (packet.shape, packet.dtype, packet.codec)
            assert type(dance.decode(again)) is type(array)
            assert (dance.decode(again) == dance.decode(packet)).all()
        header = dance.codecs.header.parse_header(packet.to_bytes())
        assert pickled(header) == copy.deepcopy(header)
        assert pickled(header).raw == header.raw


_BAD = torch.cat([torch.tensor([1.0, torch.nan]), torch.linspace(-1, 1, 9000)])


def _fail() -> None:
    dance.encode(_BAD, "int8")


class Failing(torch.utils.data.Dataset[Any]):
    def __len__(self) -> int:
        return 1

    def __getitem__(self, index: int) -> None:
        _fail()


def test_errors_of_workers_say_what_happened() -> None:
    with (
        ProcessPoolExecutor(1, mp_context=get_context("fork")) as pool,
        pytest.raises(dance.NonFiniteError, match="element 1 to be sent is NaN") as caught,
    ):
        pool.submit(_fail).result()
    assert caught.value.index == 1
    expected = dance.encode(_BAD, "int8", nonfinite="zero")
    assert caught.value.packet.to_bytes() == expected.to_bytes()
    with pytest.raises(dance.NonFiniteError, match="element 1 to be sent is NaN"):
        next(iter(torch.utils.data.DataLoader(Failing(), num_workers=1)))


def test_every_error_is_copied_and_made_of_its_message() -> None:
    kinds = [each for each in vars(dance.errors).values() if isinstance(each, type)]
    kinds = [each for each in kinds if issubclass(each, dance.DanceError)]
    assert len(kinds) >= 6
    for kind in kinds:
        error = kind("what happened")
        for again in (copy.deepcopy(error), pickled(error)):
            assert type(again) is kind
            assert str(again) == "what happened"


@pytest.mark.slow
def test_policies_are_copied_with_what_they_know() -> None:
    send = dance.policy.Send(kind="all_reduce", round=1, numel=1 << 20, world=4)
    policy = dance.policy.PerLayer({"*.bias": "bf16"}, dance.policy.Auto(max_error=0.01))
    for_tensor(policy, "")[0].believe(rate_mbps=100.0)
    policy.explain(send)  # measures the codecs
    for way in WAYS:
        again = way(policy)
        assert str(again.explain(send)) == str(policy.explain(send))
        assert again.choose(send) == way(policy).choose(send)
