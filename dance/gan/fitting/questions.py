"""A site's side of `gan.ask`: it answers only what the run's settings foresee, and records the answers."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from dance.base.transcript import say
from dance.gan.attached import AttachedGan
from dance.gan.fitting.sent import SentRecord
from dance.gan.styled.runs import RunInfo

MAX_ANNOTATED_SAMPLES = 1000  # for each site
_BASE_NBYTES = 32 << 20  # holds the networks, a block of samples, and the scores of a long run
_CLASS_NBYTES = 32 << 10  # holds a class's thumbnails, or its weights


class QuestionError(Exception):
    """The hub has asked for something that the run's settings do not foresee."""


def check_images(question: object, shape: tuple[int, ...]) -> Tensor:
    if isinstance(question, Tensor) and question.dtype == torch.uint8 and question.shape == shape:
        return question
    content = f"{tuple(question.shape)}" if isinstance(question, Tensor) else type(question).__name__
    raise QuestionError(f"expected images in bytes of the shape {shape}, got {content}")


class Respondent:
    """The site's own program fixes the number and the order of the questions."""

    def __init__(self, gan: AttachedGan, info: RunInfo, record: SentRecord) -> None:
        self._gan = gan
        self._record = record
        masks_nbytes = len(info.sites) * MAX_ANNOTATED_SAMPLES * info.image_size**2
        self._max_nbytes = _BASE_NBYTES + _CLASS_NBYTES * len(info.class_names) + masks_nbytes

    def answer[Question](self, kind: str, function: Callable[[Question], object] | None) -> None:
        """``kind`` is one of `disclosures.KINDS`. ``function`` may raise QuestionError."""

        def reply(question: Question) -> object:
            try:
                return function(question) if function else None
            except QuestionError as error:
                say(f"warning: refused the hub's question for {kind}: {str(error)[:200]}")
                return None

        try:
            self._gan.ask(answer=reply, max_nbytes=self._max_nbytes)
        finally:
            self._record.collect(kind)
