"""`LocalSGD` against the plain algorithm, and what it keeps out of a plain run."""

from __future__ import annotations

import copy
from itertools import product
from typing import Any

import pytest
import torch
from plain_local_sgd import PlainLocalSGD
from processes import run_once, run_ranks
from torch import nn
from torch.nn.utils import parameters_to_vector

from dance.local_sgd import LocalSGD, diloco
from dance.local_sgd.outer import averaging

pytestmark = pytest.mark.processes

OUTER = {"averaging": averaging, "diloco": diloco}
CASES = [*product(("int8", "int4", "sign"), OUTER)]


def trained(kind: Any, rank: int, codec: str, outer: str) -> torch.Tensor:
    """The weights after three rounds and a short one, from initial weights that differ between ranks."""
    torch.manual_seed(rank)
    model = nn.Sequential(nn.Linear(500, 401), nn.Linear(401, 7))
    local = kind(model, every=2, codec=codec, outer_optimizer=OUTER[outer])
    for _ in range(7):
        for each in model.parameters():
            each.data += 0.01 * torch.randn_like(each)
        local.step()
    local.sync()
    return parameters_to_vector(model.parameters()).detach()


def _differences(rank: int, world: int) -> dict[Any, Any]:
    kinds = PlainLocalSGD, LocalSGD
    found: dict[Any, Any] = {c: torch.ne(*(trained(k, rank, *c) for k in kinds)).sum().item() for c in CASES}
    return found | {
        "copies": _lost_in_copies(),
        "lockstep": _uneven_steps(rank),
        "complex": _train_both_views(rank),
    }


@pytest.mark.parametrize("world", [2, 3])
@pytest.mark.parametrize(("codec", "outer"), CASES)
def test_local_sgd_gives_the_bits_of_the_plain_algorithm(codec: str, outer: str, world: int) -> None:
    assert [found[codec, outer] for found in run_once(_differences, world)] == [0] * world


def _lost_in_copies() -> list[str]:
    """Gives every number and switch of the parts another value, and returns those that a copy lacks."""

    def parts(local: LocalSGD) -> list[Any]:
        rounds = local._rounds
        return [rounds.schedule, rounds.shared, rounds.shared.options, rounds.shared.placement]

    def plain(part: Any) -> dict[str, Any]:
        return {name: value for name, value in vars(part).items() if isinstance(value, int)}

    local = LocalSGD(nn.Linear(2, 2), every=2)
    for part in parts(local):
        vars(part).update({k: not v if isinstance(v, bool) else v + 1 for k, v in plain(part).items()})
    pairs = zip(parts(local), parts(copy.deepcopy(local)), strict=True)
    return [name for part, again in pairs for name, _ in plain(part).items() ^ plain(again).items()]


def test_a_copy_has_every_counter_and_switch_of_the_parts() -> None:
    assert [found["copies"] for found in run_once(_differences, 2)] == [[], []]


def _resume_in_wrapper(rank: int) -> bool:
    """Returns whether a run ends alike if it is resumed with the names that torch.compile gives."""
    torch.manual_seed(rank)
    names = ("means", "weights", "start", "steps", "residuals", "state")
    model = nn.ParameterDict({name: torch.randn(64) for name in names})
    local = LocalSGD(model, every=1, delay=1, codec="sign")
    wrapper = nn.ModuleDict({"_orig_mod": copy.deepcopy(model)})
    resumed_local = LocalSGD(wrapper, every=1, delay=1, codec="sign")
    for param in model.parameters():
        param.data += 0.01 * torch.randn_like(param)
    local.step()
    wrapper["_orig_mod"].load_state_dict(model.state_dict())
    resumed_local.load_state_dict(local.state_dict())
    for local_sgd in (local, resumed_local):
        for _ in range(2):
            local_sgd.step()
        local_sgd.state_dict()  # waits for the last message
    return all(map(torch.equal, model.parameters(), wrapper.parameters()))


def test_parameters_may_be_named_like_entries_of_a_snapshot() -> None:
    assert all(run_ranks(_resume_in_wrapper, 2))


def _uneven_steps(rank: int) -> list[str]:
    said = []
    for lockstep in (False, True):
        local = LocalSGD(nn.Linear(2, 2), every=9, lockstep=lockstep)
        for _ in range(rank):
            local.step()
        try:
            local.sync()
            said.append("")
        except ValueError as error:
            said.append(str(error))
    return said


def test_lockstep_refuses_ranks_that_have_taken_different_numbers_of_steps() -> None:
    for found in run_once(_differences, 2):
        assert found["lockstep"][0] == ""
        assert "ranks differ in their steps into the round" in found["lockstep"][1]


def test_min_nodes_needs_members() -> None:
    with pytest.raises(ValueError, match="min_nodes=2 needs members"):
        LocalSGD(nn.Linear(2, 2), every=1, min_nodes=2)


def _train_both_views(rank: int) -> list[Any]:
    return [_train_pairs(rank, view) for view in (torch.view_as_complex, torch.clone)]


def _train_pairs(rank: int, view: Any) -> tuple[list[Any], int]:
    """Trains pairs of reals, seen through ``view``, with a buffer, an unfrozen layer, a load and a resume."""
    torch.manual_seed(rank)
    model = nn.ParameterDict({name: view(torch.randn(30, 20, 2)) for name in ("first", "late")})
    model.register_buffer("mean", view(torch.randn(30, 20, 2)))
    model["late"].requires_grad_(False)
    local = LocalSGD(model, every=2, delay=1, codec="eden:bits=1", sync_codec="int8")
    model.load_state_dict({"first": view(torch.ones(30, 20, 2))}, strict=False)
    tensors = [model["first"].data, model.mean]
    for step in range(8):
        if step == 3:
            tensors.append(model["late"].requires_grad_().data)
        if step == 6:
            local.load_state_dict(local.state_dict())
        for tensor in tensors:
            tensor += view(torch.randn(30, 20, 2))
        local.step()
    local.sync()
    return [tensor.view(torch.float32).flatten().tolist() for tensor in tensors], local.stats()["ddp_bytes"]


def test_complex_tensors_are_averaged_as_pairs_of_reals() -> None:
    first, second = (result["complex"] for result in run_once(_differences, 2))
    as_complex, as_reals = first
    assert as_complex == as_reals
    assert first == second
