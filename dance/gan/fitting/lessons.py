"""Whether samples teach. The hub trains students on them, and each site compares these with its own."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from functools import cached_property
from typing import cast

import torch
from torch import Tensor

from dance.gan.common.trained import BLOCK
from dance.gan.fitting.annotating import (
    MAX_MASK_CLASSES,
    Annotations,
    Annotator,
    count_segmenter_steps,
    renumber,
)
from dance.gan.fitting.config import FitConfig
from dance.gan.fitting.findings import ClassScores, Lesson, are_shares
from dance.gan.fitting.questions import QuestionError
from dance.gan.fitting.site import Site
from dance.gan.styled import Generator
from dance.gan.styled.legend import Legend
from dance.gan.styled.runs import RunInfo, draw_for_site
from dance.gan.styled.students import Examples, Student, Symmetry, score_predictions, train_student

_SAMPLES = 2000  # of all sites together
_MAX_CLASSIFIER_STEPS = 900

# By whether it segments: the classes of a student, its weights, and the fields of the masks' legend.
Question = Mapping[bool, tuple[int, Mapping[str, Tensor], Mapping[str, dict[str, int]]]]
# By whether it segments, for each class: the scores from samples and from own images, and the images.
Answer = Mapping[bool, tuple[list[float | None], list[float | None], list[int]]]


def _count_classifier_steps(config: FitConfig) -> int:
    """This keeps the cost of all students below a fifth of the run's."""
    return max(1, min(config.steps // 3, _MAX_CLASSIFIER_STEPS))


class School:
    """The hub's part. A student is trained when it is first needed."""

    def __init__(
        self, config: FitConfig, info: RunInfo, average: Generator, annotations: Annotations
    ) -> None:
        self._config = config
        self._info = info
        self._average = average
        self._annotations = annotations
        self._symmetry = Symmetry(config.mirror, config.turn)
        self._device = next(average.parameters()).device

    @cached_property
    def classifier(self) -> Student | None:
        if len(self._info.class_names) < 2:
            return None
        steps = _count_classifier_steps(self._config)
        count = max(len(self._info.class_names), min(_SAMPLES, 4 * steps) // len(self._info.sites))
        examples = Examples.collect(
            (images, labels)
            for number in range(len(self._info.sites))
            for images, labels in draw_for_site(self._average, self._info, number, count)
            if labels is not None
        )
        return train_student(examples, len(self._info.class_names), steps, self._symmetry, self._device)

    @cached_property
    def segmenter(self) -> Student | None:
        if not self._annotations.masks:
            return None
        examples = Examples.collect(
            (images, masks)
            for number, all_masks in self._annotations.masks.items()
            for (images, _), masks in zip(
                draw_for_site(self._average, self._info, number, len(all_masks)),
                torch.split(all_masks, BLOCK),
                strict=True,
            )
        )
        steps = count_segmenter_steps(self._config)
        return train_student(
            examples, self._annotations.legend.num_classes, steps, self._symmetry, self._device
        )

    def make_question(self, rank: int) -> Question:
        students = [student for student in (self.classifier, self.segmenter) if student is not None]
        legend = asdict(self._annotations.legend)
        return {student.segments: (student.num_classes, student.state_dict(), legend) for student in students}


def take_exam(
    question: object, site: Site, annotator: Annotator | None, config: FitConfig, info: RunInfo
) -> tuple[Answer, Legend]:
    """A site's part. It needs images that neither network has learned from. Raises QuestionError."""
    answer = {}
    with torch.random.fork_rng(devices=[]):  # the hub's networks must not change the site's own one
        students, legend = _read_question(question, config, info)
    for student in students:
        segments = student.segments
        held_out = site.read_examples(masks=segments, held_out=True)
        own_student = _provide_own_student(site, annotator, config, info, segments) if held_out else None
        if held_out is None or own_student is None:
            continue
        classes = range(int(segments), student.num_classes)
        from_samples, from_own = (
            x.predict(held_out.images, site.symmetry) for x in (student.to(site.device), own_student)
        )
        targets = held_out.targets
        if segments:
            targets, from_own = (renumber(masks, site.mask_classes, legend) for masks in (targets, from_own))
        scores = [
            score_predictions(predictions, targets, classes) for predictions in (from_samples, from_own)
        ]
        targets = targets.view(len(targets), -1)
        answer[segments] = (scores[0], scores[1], [int((targets == label).any(1).sum()) for label in classes])
    return answer, legend


def _read_question(question: object, config: FitConfig, info: RunInfo) -> tuple[list[Student], Legend]:
    allowed_counts = {
        False: [len(info.class_names)] if len(info.class_names) > 1 else [],
        True: range(2, MAX_MASK_CLASSES + 1) if config.masks else [],
    }
    students = []
    legend = Legend()
    try:
        for segments, (num_classes, weights, fields) in cast(Question, question).items():
            if type(num_classes) is not int or num_classes not in allowed_counts[segments]:
                raise QuestionError(f"this run has no such network of {num_classes!r} classes")
            students.append(Student(info.channels, num_classes, segments=bool(segments)))
            students[-1].load_state_dict(weights)
            legend = Legend(**fields)
            numbers = [*legend.by_name.values(), *legend.by_value.values()]
            if not all(type(x) is int and 0 < x < MAX_MASK_CLASSES for x in numbers) or not all(
                map(str.strip, legend.by_name)
            ):
                raise QuestionError("its classes of masks are invalid")
    except (AttributeError, LookupError, RuntimeError, TypeError, ValueError) as error:
        raise QuestionError(f"expected the weights of students ({error})") from error
    return students, legend


def _provide_own_student(
    site: Site, annotator: Annotator | None, config: FitConfig, info: RunInfo, segments: bool
) -> Student | None:
    if segments:
        return annotator.segmenter if annotator else None
    examples = site.read_examples(masks=False, held_out=False)
    if examples is None:
        return None
    steps = _count_classifier_steps(config)
    return train_student(examples, len(info.class_names), steps, site.symmetry, site.device)


def read_lessons(info: RunInfo, answers: Mapping[int, object], legend: Legend | None = None) -> list[Lesson]:
    """Leaves out what a site has not answered, or not with shares."""
    lessons = []
    for rank, answer in sorted(answers.items()):
        for segments, columns in answer.items() if isinstance(answer, dict) else ():
            rows = _read_rows(info, bool(segments), columns, legend or Legend())
            if rows:
                lessons.append(Lesson(info.sites[rank - 1].name, bool(segments), rows))
    return lessons


def _read_rows(info: RunInfo, segments: bool, columns: object, legend: Legend) -> list[ClassScores]:
    if not isinstance(columns, Sequence) or len(columns) != 3 or not all(map(are_shares, columns[:2])):
        return []
    names = [legend.name(1 + row) for row in range(len(columns[0]))] if segments else info.class_names
    counts = columns[2] if isinstance(columns[2], list) else []
    return [
        ClassScores(name, from_samples, from_own, count)
        for name, from_samples, from_own, count in zip(names, columns[0], columns[1], counts, strict=False)
        if from_samples is not None and from_own is not None and type(count) is int
    ]
