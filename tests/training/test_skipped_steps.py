"""What codecs owe of steps that the user skips or clips: beside the same run in which they never were."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from ddp_terms import Terms, backward, coefficients, equal_at_all_ranks, same, wrap
from processes import run_once

import dance
from dance.codecs.feedback import ErrorFeedback
from dance.local_sgd import LocalSGD, OuterSGD

pytestmark = [pytest.mark.processes, pytest.mark.slow]

CODECS = ("int8", "sign", "topk:ratio=0.05", "powersgd:rank=2")
BAD = 3  # the step that is skipped


def work(rank: int, world: int) -> dict[str, Any]:
    return {name: job(rank) for name, job in JOBS.items()}


ran = partial(run_once, work)


def given(rank: int, step: int, factor: float = 1.0) -> dict[str, torch.Tensor]:
    return {name: each * factor for name, each in coefficients(rank, step).items()}


def skip(rank: int, codec: str, factor: float, at: int | None = None, call: bool = True) -> dict[str, bool]:
    """Gradients after step `BAD`, ``factor`` times as large (at rank ``at`` alone), was skipped."""
    ends = []
    for skips in (True, False):
        ddp = wrap(Terms())
        state = dance.ddp.attach(ddp, codec, min_bytes=0)
        for step in range(6):
            if step == BAD:
                if skips:
                    backward(ddp, given(rank, 99, factor if at in (None, rank) else 1.0))
                    if call:
                        state.forget_step()
                        state.forget_step()  # once more does nothing
                continue
            found = backward(ddp, given(rank, step))
        ends.append(found | {f"owed {name}": each for name, each in owed(state).items()})
    # Where one rank alone had a spike, the other owes what an ordinary step leaves.
    sizes = [max(float(each.abs().max()) for each in end.values()) for end in ends]
    alike = same(*ends) if at is None else sizes[0] < 10 * sizes[1]
    return {"alike": alike, "equal": equal_at_all_ranks(found)}


def owed(state: dance.ddp.CompressionState) -> dict[str, torch.Tensor]:
    snapshot = state.state_dict()
    return {**snapshot["residuals"]["residuals"], **snapshot["factors"]["factors"]}


def accumulate(rank: int, codec: str, view: bool, set_to_none: bool) -> dict[str, bool]:
    """Three backward passes add up and are skipped; without no_sync each of them is sent."""
    ddp = wrap(Terms(), gradient_as_bucket_view=view)
    state = dance.ddp.attach(ddp, codec, min_bytes=0)
    answers = {}
    for synchronous in (True, False):
        for step in range(3):
            backward(ddp, given(rank, step))
        before = owed(state)
        ddp.zero_grad(set_to_none=set_to_none)
        for step in range(3, 6):
            if synchronous or step == 5:
                ddp(given(rank, step)).backward()
            else:
                with ddp.no_sync():
                    ddp(given(rank, step)).backward()
        moved = not same(before, owed(state))
        state.forget_step()
        answers[f"sent each: {synchronous}"] = moved and same(before, owed(state))
    return answers


def without_copies(rank: int, codec: str) -> dict[str, bool]:
    """``undo=False``: what is taken back takes with it all that was owed before."""
    answers = {}
    for factor in (3.0, 1e6, torch.inf):
        ends = []
        for undo in (True, False):
            ddp = wrap(Terms())
            state = dance.ddp.attach(ddp, codec, min_bytes=0, undo=undo)
            for step in range(3):
                backward(ddp, given(rank, step))
            ends.append(state.state_dict()["residuals"]["residuals"])
        backward(ddp, given(rank, 3, factor))
        if factor == 3.0:
            state.forget_step(applied=0.5)
            half = state.state_dict()["residuals"]["residuals"]
            state.forget_step()
            state.forget_step(applied=0.5)  # once more does nothing
            answers["half"] = same(half, state.state_dict()["residuals"]["residuals"])
            backward(ddp, given(rank, 3))
            state.forget_step()
        left = state.state_dict()["residuals"]["residuals"].values()
        answers[f"{factor}"] = same(*ends) and not any(bool(each.any()) for each in left)
    return answers


def part(rank: int) -> dict[str, bool]:
    """The optimizer has one parameter, and clears the gradient of that one alone."""
    answers = {}
    for name in ("first.weight", "last.weight", "norm.bias"):
        ddp = wrap(Terms())
        state = dance.ddp.attach(ddp, "sign", min_bytes=0)
        for step in range(5):
            before = owed(state)
            ddp.module.get_parameter(name).grad = None
            ddp(given(rank, step)).backward()
        moved = not same(before, owed(state))
        state.forget_step()
        answers[name] = moved and same(before, owed(state))
    return answers


class Stumble(torch.autograd.Function):
    @staticmethod
    def forward(_: Any, x: torch.Tensor) -> torch.Tensor:
        return x.clone()

    @staticmethod
    def backward(_: Any, gradient: torch.Tensor) -> torch.Tensor:
        raise ArithmeticError


def stumble(rank: int, codec: str) -> dict[str, bool]:
    """A backward pass raises when some buckets have been sent; DDP is made anew, as torch wants it then."""
    ends = []
    for stumbles in (True, False):
        model = Terms()
        ddp = wrap(model)
        state = dance.ddp.attach(ddp, codec, min_bytes=0)
        for step in range(5):
            if step == BAD:
                if stumbles:
                    early = Stumble.apply(
                        model.conv.weight
                    ).sum()  # its bucket is the last one, and never full
                    ddp.zero_grad()
                    loss = ddp(given(rank, 99)) + early
                    with pytest.raises(ArithmeticError):
                        loss.backward()
                ddp = wrap(model)
                dance.ddp.attach(ddp, state=state)
                continue
            found = backward(ddp, given(rank, step))
        ends.append(found | {f"owed {name}": each for name, each in owed(state).items()})
    return {"alike": same(*ends), "equal": equal_at_all_ranks(found)}


def clip(rank: int) -> float:
    """Half of a step is applied: what is owed then, beside what half the gradient leaves; in units of it."""
    ddp = wrap(Terms())
    state = dance.ddp.attach(ddp, "topk:ratio=0.05", min_bytes=0)
    for step in range(3):
        backward(ddp, given(rank, step))
    before = owed(state)
    backward(ddp, given(rank, 3))
    after = owed(state)
    state.forget_step(applied=0.25)
    gaps = [(each - (0.25 * after[n] + 0.75 * before[n])).abs().max() for n, each in owed(state).items()]
    largest = max(each.abs().max() for each in (*before.values(), *after.values()))
    return float(max(gaps) / largest)


def shard(rank: int, world: int = 2) -> dict[str, bool]:
    """FSDP2, by the call, and without it for a step that was not finite."""
    from sharded_net import arrays, batch, descend, sharded, whole
    from sharded_net import same as alike

    import dance.fsdp

    answers = {}
    for codec in ("int8", "topk:ratio=0.05"):
        ends = []
        for factor in (None, 3.0, torch.inf):
            model = sharded(world)
            compression = dance.fsdp.attach(model, codec, min_bytes=0)
            for step in range(5):
                if step == BAD and factor is None:
                    continue
                model.zero_grad()
                loss = (model(batch(rank, step)) - 1).square().mean()
                if step != BAD:
                    loss.backward()
                    descend(model)
                    continue
                (loss * factor).backward()
                if factor == 3.0:
                    compression.forget_step()
            ends.append(arrays(whole(model)) | arrays(compression.state_dict()["residuals"]))
        answers[codec] = alike(ends[0], ends[1]) and alike(ends[0], ends[2])
    return answers


def shard_part(rank: int, world: int = 2) -> dict[str, bool]:
    """FSDP2 with an optimizer that has some of the parameters, and clears the gradients of these alone."""
    from sharded_net import arrays, batch, sharded
    from sharded_net import same as alike

    import dance.fsdp

    answers = {}
    for name in ("first", "second"):
        model = sharded(world)
        compression = dance.fsdp.attach(model, "topk:ratio=0.05", min_bytes=0)
        for step in range(4):
            before = arrays(compression.state_dict()["residuals"])
            model.get_submodule(name).zero_grad()
            (model(batch(rank, step)) - 1).square().mean().backward()
        moved = not alike(before, arrays(compression.state_dict()["residuals"]))
        compression.forget_step()
        answers[name] = moved and alike(before, arrays(compression.state_dict()["residuals"]))
    return answers


class Careful(OuterSGD):
    """Skips a step of too large a pseudo-gradient."""

    skipped = False

    def step(self, closure: Callable[[], float] | None = None) -> None:
        gradients = [each.grad for group in self.param_groups for each in group["params"]]
        self.skipped = max(float(each.abs().max()) for each in gradients if each is not None) > 10.0
        if not self.skipped:
            super().step(closure)


def local(rank: int) -> dict[str, bool]:
    answers = {}
    for bad in (25.0, torch.nan):
        ends = []
        for skips in (True, False):
            x = torch.zeros(700)
            feedback = ErrorFeedback("topk:ratio=0.1", momentum=0.5)
            local = LocalSGD(
                {"x": x}, every=2, codec="topk:ratio=0.1", outer_optimizer=Careful, feedback=feedback
            )
            generator = torch.Generator().manual_seed(rank)
            for step in range(8):
                x += torch.randn(700, generator=generator)
                local.forget_step()  # of an inner step nothing is owed
                local.step()
                if step == 3 and skips:
                    start = x.clone()
                    x += bad
                    if bad == bad:
                        local.sync()
                        local.forget_step()
                    else:
                        with pytest.raises(dance.NonFiniteError):
                            local.sync()
                    x.copy_(start)
            state = feedback.state_dict()
            ends.append({"x": x, "residual": state["residuals"]["x"], "velocity": state["velocities"]["x"]})
        answers[str(bad)] = same(*ends)
    return answers


JOBS: dict[str, Callable[[int], Any]] = {
    **{f"skip {codec}": partial(skip, codec=codec, factor=3.0) for codec in CODECS},
    **{f"spike {codec}": partial(skip, codec=codec, factor=1e6, call=False) for codec in CODECS},
    **{f"spike at one {codec}": partial(skip, codec=codec, factor=1e6, at=1, call=False) for codec in CODECS},
    **{f"overflow {codec}": partial(skip, codec=codec, factor=torch.inf, call=False) for codec in CODECS},
    **{
        f"accumulate {codec} {view} {none}": partial(accumulate, codec=codec, view=view, set_to_none=none)
        for codec, view, none in (
            ("sign", True, True),
            ("powersgd:rank=2", False, True),
            ("int8", False, False),
        )
    },
    **{f"stumble {codec}": partial(stumble, codec=codec) for codec in CODECS},
    **{
        f"without copies {codec}": partial(without_copies, codec=codec)
        for codec in ("int8", "topk:ratio=0.05")
    },
    "part": part,
    "clip": clip,
    "fsdp": shard,
    "fsdp part": shard_part,
    "local": local,
}


@pytest.mark.parametrize("name", [name for name in JOBS if name != "clip"])
def test_a_skipped_step_leaves_no_trace(name: str) -> None:
    for answers in ran(2):
        assert all(answers[name].values()), answers[name]


def test_of_a_clipped_step_its_part_is_owed() -> None:
    for answers in ran(2):
        assert answers["clip"] <= 4 * 2.0**-24  # two products and a sum


def test_by_hand_it_is_the_same() -> None:
    feedback = ErrorFeedback("topk:ratio=0.1", momentum=0.9)
    with pytest.raises(ValueError, match="call begin_step before each"):
        feedback.forget_step()
    x = torch.randn(300, generator=torch.Generator().manual_seed(0))
    for key in ("a", "b"):
        feedback.begin_step()
        feedback.encode(x, key)
    before = [each.clone() for each in (feedback.residual("a"), feedback.velocity("a"))]
    feedback.begin_step()
    feedback.encode(5 * x, "a")
    with pytest.raises(ValueError, match="expected the part of the step that was applied, 0 to 1, got 2"):
        feedback.forget_step(2)
    feedback.forget_step()
    assert torch.equal(before[0], feedback.residual("a"))
    assert torch.equal(before[1], feedback.velocity("a"))
