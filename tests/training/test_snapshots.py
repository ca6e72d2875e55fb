"""Whatever has a state at each rank gets all of it back: through torch.distributed.checkpoint, from a file
that rank 0 alone wrote, and with another number of ranks.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from ddp_terms import Terms, backward, coefficients, owed, wrap
from processes import run_ranks

import dance
import dance.fsdp
from dance.ddp import CompressionState
from dance.local_sgd import LocalSGD

pytestmark = [pytest.mark.processes, pytest.mark.slow]

Made = tuple[Any, Callable[[int], Any]]  # what has a state, and a step of training with it


def ddp(codec: str, rank: int) -> Made:
    model = wrap(Terms())
    state = dance.ddp.attach(model, codec, min_bytes=0)
    return state, lambda step: backward(model, coefficients(rank, step))


def plain(make: Callable[[torch.nn.Module], Any], rank: int) -> Made:
    torch.manual_seed(0)
    model = torch.nn.Linear(40, 30)
    part = make(model)

    def train(step: int) -> None:
        generator = torch.Generator().manual_seed(10 * step + rank)
        model.zero_grad()
        model(torch.randn(8, 40, generator=generator)).square().mean().backward()
        with torch.no_grad():
            for each in model.parameters():
                each -= 0.1 * each.grad
        part.step()

    return part, train


def feedback(rank: int) -> Made:
    kept = dance.ErrorFeedback("sign")

    def encode(step: int) -> None:
        x = torch.randn(700, generator=torch.Generator().manual_seed(10 * step + rank))
        kept.encode(x, "named")
        kept.encode(x[:90], "")

    return kept, encode


def fsdp(rank: int) -> Made:
    from torch.distributed.fsdp import fully_shard

    model = torch.nn.Sequential(torch.nn.Linear(40, 30), torch.nn.Linear(30, 20))
    fully_shard(model)
    x = torch.randn(8, 40, generator=torch.Generator().manual_seed(rank))
    return dance.fsdp.attach(model, "int8", min_bytes=0), lambda step: model(x).square().mean().backward()


KINDS: dict[str, Callable[[int], Made]] = {
    **{f"ddp {codec}": partial(ddp, codec) for codec in ("topk:ratio=0.05", "powersgd:rank=2", "auto")},
    "local sgd": partial(plain, partial(LocalSGD, every=2, codec="sign")),
    "gossip": partial(
        plain, lambda model: dance.ChocoGossip(model.named_parameters(), dance.topology.ring(3), "sign")
    ),
    "feedback": feedback,
    "fsdp": fsdp,
}


def leaves(state: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """What a snapshot holds, by path; without its second copy of itself, and without arguments."""
    if isinstance(state, dict):
        for name, value in state.items():
            if not str(name).startswith("part of rank ") and name != "settings":
                yield from leaves(value, f"{path}/{name}")
    elif isinstance(state, (list, tuple)):
        for k, value in enumerate(state):
            yield from leaves(value, f"{path}/{k}")
    else:
        yield path, state


def same(one: Any, other: Any) -> bool:
    left, right = dict(leaves(one)), dict(leaves(other))
    return left.keys() == right.keys() and all(
        torch.equal(value, right[path]) if isinstance(value, torch.Tensor) else value == right[path]
        for path, value in left.items()
    )


def test_every_residual_comes_back(tmp_path: Path) -> None:
    for rank, answers in enumerate(run_ranks(_come_back, 3, str(tmp_path))):
        for kind, (owes, restored, refused) in answers.items():
            assert owes or kind == "ddp auto", (rank, kind)  # which may have sent all of it
            assert all(restored.values()), (rank, kind, restored)
            has_equal_models = kind.startswith(("ddp", "fsdp"))
            assert bool(refused) == (rank != 0 and not has_equal_models), (rank, kind, refused)
            assert not refused or "full_state_dict" in refused, (rank, kind, refused)


def _come_back(rank: int, folder: str) -> dict[str, tuple[bool, dict[str, bool], str]]:
    import torch.distributed.checkpoint as dcp

    warnings.simplefilter("ignore")  # torch's, of gloo alone
    answers = {}
    for kind, make in KINDS.items():
        part, train = make(rank)
        for step in range(4):
            train(step)
        was = part.state_dict()

        def by_rank(fresh: Any, path: str, part: Any = part) -> None:
            dcp.save({f"of-{rank}": part.state_dict()}, checkpoint_id=path)
            target = {f"of-{rank}": fresh.state_dict()}
            dcp.load(target, checkpoint_id=path)
            fresh.load_state_dict(target[f"of-{rank}"])

        def at_once(fresh: Any, path: str, part: Any = part) -> None:
            dcp.save({"state": part}, checkpoint_id=path)
            dcp.load({"state": fresh}, checkpoint_id=path)

        def later(fresh: Any, path: str, part: Any = part) -> None:
            dcp.async_save({"state": part.all_ranks}, checkpoint_id=path).result()
            dcp.load({"state": fresh.all_ranks}, checkpoint_id=path)

        def by_one(fresh: Any, path: str, part: Any = part) -> None:
            snapshot = part.full_state_dict(dst=0)
            assert bool(snapshot) is (rank == 0)
            if rank == 0:
                torch.save(snapshot, path)
            dist.barrier()
            fresh.load_state_dict(torch.load(path, weights_only=True))

        restored = {}
        for way in (by_rank, at_once, later, by_one):
            fresh = make(rank)[0]
            way(fresh, f"{folder}/{kind[:6]}-{len(answers)}-{way.__name__}")
            restored[way.__name__] = same(was, fresh.state_dict())

        of_first = [was]
        dist.broadcast_object_list(of_first, src=0)
        refused = ""
        try:
            make(rank)[0].load_state_dict(of_first[0])
        except ValueError as error:
            refused = str(error)
        answers[kind] = (_owes(was), restored, refused)
    return answers


def _owes(state: Any) -> bool:
    return any(isinstance(value, torch.Tensor) and bool(value.any()) for _, value in leaves(state))


def test_all_ranks_snapshot_owes_the_same_sum_to_another_number_of_ranks() -> None:
    for answers in run_ranks(_other_number, 3)[:2]:
        assert len(answers) == 2
        for gaps in answers:
            assert len(gaps) == len(list(Terms().parameters()))
            # Rank 0 adds up two residuals in float32: half a unit in the last place of their sum.
            assert max(gaps.values()) <= 2.0**-24, gaps


def _other_number(rank: int) -> list[dict[str, float]]:
    pair = dist.new_group([0, 1])
    state, train = ddp("topk:ratio=0.05", rank)
    for step in range(3):
        train(step)
    before, snapshot = owed(state), state.full_state_dict()
    parts = [each["residuals"]["residuals"] for each in snapshot["ranks"]]
    answers = []
    for early in (False, True):  # before there is a module, whose group is not the default one
        if rank < 2:
            model = wrap(Terms(), process_group=pair)
            loaded = CompressionState("sign", min_bytes=0)
            if not early:
                dance.ddp.attach(model, state=loaded)
            loaded.load_state_dict(snapshot)
            if early:
                dance.ddp.attach(model, state=loaded)
            after = owed(loaded, pair)
            answers.append(
                {
                    name: float((after[name] - owes).abs().max())
                    / sum(float(part[name].abs().max()) for part in parts)
                    for name, owes in before.items()
                }
            )
            backward(model, coefficients(rank, 3))
    return answers


def test_a_snapshot_that_lost_residuals_is_refused() -> None:
    kept = dance.ErrorFeedback("int8")
    kept.encode(torch.randn(100), "a")
    kept.encode(torch.randn(100), "b")
    state = kept.state_dict()
    del state["residuals"]["b"]
    with pytest.raises(ValueError, match=r"lost 1 of its residuals on its way, that of 'b'.*full_state_dict"):
        dance.ErrorFeedback("int8").load_state_dict(state)
    with pytest.raises(ValueError, match="lost 1 of its residuals"):
        dance.codecs.feedback.reshard([state], 0, 2)
    del state["owed"]
    dance.ErrorFeedback("int8").load_state_dict(state)


def test_nobody_gets_a_snapshot_by_mistake() -> None:
    kept = dance.ErrorFeedback("int8")
    assert len(kept.full_state_dict(dst=0)["ranks"]) == 1
    with pytest.raises(ValueError, match="expected dst to be a rank below 1, got 1"):
        kept.full_state_dict(dst=1)


@pytest.mark.released
def test_residuals_of_0_1_0_follow_the_shape_of_a_transposed_weight() -> None:
    assert run_ranks(_transposed, 1) == [[True, True, True]]


def _transposed(rank: int) -> list[bool]:
    """Version 0.1.0 kept them as the weight lies in memory, and said nothing of it."""

    class Layer(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(3, 5).t())

    owed = torch.arange(15.0).view(5, 3)
    old = CompressionState("int8").state_dict()
    old = {name: old[name] for name in ("step", "rank", "world", "residuals", "factors", "layout", "policy")}
    kept = dance.ErrorFeedback("int8")
    kept.put("residual", "weight", owed.t().reshape(-1).clone())
    old["residuals"] = kept.state_dict()

    def residual(state: CompressionState) -> torch.Tensor:
        found: torch.Tensor = state.state_dict()["residuals"]["residuals"]["weight"]
        return found.view(5, 3)

    before, after = CompressionState("int8"), CompressionState("int8")
    before.load_state_dict(old)
    passed_on = CompressionState("int8")
    passed_on.load_state_dict(before.state_dict())  # without having met a model
    ddps = [wrap(Layer()) for _ in range(3)]
    for state, ddp_module in zip((before, after, passed_on), ddps, strict=True):
        dance.ddp.attach(ddp_module, state=state)
    after.load_state_dict(old)
    return [torch.equal(residual(each), owed) for each in (before, after, passed_on)]
