"""Collects what a site's script does to the generator during a step, and refuses what would have to wait."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar, cast

from dance.gan.attached.ac_gan.messages import (
    Delivery,
    Preview,
    Update,
    expect,
)
from dance.gan.attached.base.role import MAIN_RANK, Notices
from dance.gan.attached.protocol.requests import (
    Call,
    CallResult,
    Change,
    Gradients,
    Request,
    Step,
)

_T = TypeVar("_T")


class UpdateQueue:
    """The `RequestQueue` behind the stubs of the generator and of its optimizer."""

    is_exact = False

    def __init__(self, fetch_preview: Callable[[Call], Preview], on_step: Callable[[], None]) -> None:
        self._on_step = on_step
        self._notices = Notices()
        self.is_in_loop = False
        self.has_leftover = False
        """Whether rank 0 has got the gradients as they were after the last batch."""
        self.overflow = 0.0
        """The `Delivery.overflow` that the script's GradScaler has not yet learned of."""
        self._fetch_preview = fetch_preview
        self._updates: list[Update] = []

    def take_updates(self) -> list[Update]:
        updates = self._updates
        self._updates = []
        return updates

    def enqueue(self, request: Request) -> None:
        assert isinstance(request, (Gradients, Change, Step))
        if self.is_in_loop:
            self._updates.append(request)
        elif self.has_leftover:
            self._notices.log_once(
                "outside",
                "after the loop over gan.samples, rank 0 has the accumulated gradients of all sites, and "
                "only its own g_optimizer.step() counts; make that call there too",
            )
        else:
            raise RuntimeError(
                "attach: the generator trains only inside the loop over gan.samples; move this step there"
            )

    def enqueue_step(self, request: Step) -> None:
        self.enqueue(request.freeze_rates())
        self._on_step()

    def ask(self, answer_type: type[_T], *requests: Request) -> list[_T]:
        match requests:
            case [Call() as call]:
                return [cast(_T, self._preview(call))]
            case [Gradients() as gradients]:  # a GradScaler asks whether they are finite
                self.enqueue(gradients)
                is_finite = gradients.inverse_scale > self.overflow  # or it has lowered its scale since
                self.overflow = 0.0
                return [cast(_T, is_finite)]
        raise RuntimeError(
            "attach: with a pipeline the generator's gradients exist only some steps later, at rank 0, so a "
            "site cannot read their norm. Clip or log them in a function that you pass to "
            "g_optimizer.register_step_pre_hook, which runs there; or leave out pipeline"
        )

    def _preview(self, call: Call) -> CallResult:
        if self.is_in_loop and (call.modes.is_grad_enabled or call.modes.training[0]):
            raise RuntimeError(
                "attach: with a pipeline, a step trains only on the samples that gan.samples yields. Use "
                "those in place of this call of the generator; for two batches, let `inputs` return twice "
                "the rows, and split the samples. For pictures or validation, call gan.preview(noise)"
            )
        preview = self._fetch_preview(call)
        return take_result(preview)


def take_result(reply: Delivery | Preview) -> CallResult:
    """Returns the generator's output, or raises the error that this site has caused at the G-Node."""
    if reply.failure is not None:
        raise reply.failure.to_exception()
    return expect(CallResult, reply.result, MAIN_RANK)
