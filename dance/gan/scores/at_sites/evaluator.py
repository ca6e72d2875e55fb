"""One rank's part in an evaluation."""

from __future__ import annotations

import copy
import logging
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from dance.errors import blame_sender
from dance.gan.common import trees
from dance.gan.common.torch_defaults import plain_torch, seeded, use_eval_mode
from dance.gan.noise.sectors import Sectors
from dance.gan.scores.at_sites.board import Board
from dance.gan.scores.at_sites.images import BlankBatches, find_images, iterate_batches
from dance.gan.scores.at_sites.table import Scores, SiteScores, make_site_scores
from dance.gan.scores.copies import MIN_RELIABLE_IMAGES
from dance.gan.scores.distances import MIN_IMAGES
from dance.gan.scores.scorer import Scorer, Summary

_HUB = 0
_SEED = 0xE7A1  # equal inputs in each evaluation make the scores compare over time
_MAX_COUNT = 5000
_ANSWER_S = 600.0  # a question or an answer may take that long without a warning
_RANGE_MARGIN = 0.25  # resizing and noise may overshoot a little
_NOISE_PEAKS = (0.1, 10.0)  # float16 keeps three digits of a tensor whose largest value is between these


class SampleOrder(NamedTuple):
    """What a site asks of the generator."""

    calls: list[object]  # the results of the script's function `inputs`
    sample_shape: tuple[int, ...]


@dataclass(frozen=True, kw_only=True)
class Task:
    """The arguments of `AttachedGan.evaluate`."""

    held_out: object
    train: object
    inputs: Callable[[Any], object] | None
    generator: nn.Module
    scorer: Scorer
    count: int
    share: bool

    def check(self) -> None:
        if self.held_out is not None and not callable(self.inputs):
            raise ValueError(
                "attach: gan.evaluate needs `inputs`, a function of a batch as for gan.samples, such as "
                "`lambda real: gan.randn(len(real), 64)`"
            )
        if not MIN_IMAGES <= self.count <= _MAX_COUNT:
            raise ValueError(f"attach: expected a count of {MIN_IMAGES} to {_MAX_COUNT}, got {self.count}")
        black, white = self.scorer.value_range
        if not -math.inf < black < white < math.inf:
            raise ValueError(f"attach: expected value_range to be (black, white), got ({black}, {white})")


@dataclass(frozen=True, kw_only=True)
class Moment:
    """Where the training of this rank stands, between two epochs."""

    epoch: int
    step: int
    nodes: Sequence[int]  # in ascending order; none if the others have gone on to a later epoch
    device: torch.device
    sectors: Sectors
    check_inputs: Callable[..., None] | None  # refuses inputs that would show real data to the hub


class Evaluator:
    """``board`` is None in a process that runs alone. With ``is_served`` only rank 0 has the generator."""

    def __init__(self, rank: int, board: Board | None, *, is_served: bool) -> None:
        self._rank = rank
        self._board = board
        self._is_served = is_served
        self._reported_purposes: set[str] = set()

    @torch.no_grad()
    def evaluate(self, task: Task, moment: Moment) -> Scores:
        if not moment.nodes:
            return Scores(moment.step, {})
        with seeded(_SEED + self._rank, moment.device):
            if self._board is None:
                own = self._score(task, moment, partial(_draw, task, moment))
                return Scores(moment.step, {self._rank: own} if own and task.share else {}, own)
            with self._board.meet(moment.epoch, "gan.evaluate"):
                return self._evaluate_together(task, moment, self._board)

    def ask(
        self,
        question: Callable[[int], object] | None,
        answer: Callable[[Any], object] | None,
        max_nbytes: int | None,
        moment: Moment,
    ) -> dict[int, Any]:
        board = self._board
        if board is None or not moment.nodes:
            return {}
        with board.meet(moment.epoch, "gan.ask", _ANSWER_S):
            if self._rank != _HUB:
                for _, own_question in board.receive([_HUB], "question", max_nbytes):
                    board.send(_HUB, "answer", answer(own_question) if answer else None)
                # A site that went on at once would soon give up waiting for rank 0 in its next call.
                list(board.receive([_HUB], "end"))
                board.send(_HUB, "receipt", None)
                return {}
            sites = [node for node in moment.nodes if node != _HUB]
            for site in sites:
                board.send(site, "question", question(site) if question else None)
            answers = dict(board.receive(sites, "answer", max_nbytes))
            for site in sites:
                board.send(site, "end", None)
            list(board.receive(sites, "receipt"))
            return answers

    def _evaluate_together(self, task: Task, moment: Moment, board: Board) -> Scores:
        leader, *followers = moment.nodes
        if self._is_served and self._rank != _HUB:
            own = self._score(task, moment, partial(_fetch_summary, board))
        else:
            if self._is_served:
                _serve(task, moment, board, followers)
            own = self._score(task, moment, partial(_draw, task, moment))
        row = asdict(own) if own is not None and task.share else None
        if self._rank == leader:
            rows = {leader: row, **dict(board.receive(followers, "scores"))}
            for peer in followers:
                board.send(peer, "table", rows)
            list(board.receive(followers, "receipt"))  # the store may end with this process
        else:
            board.send(leader, "scores", row)
            rows = dict(board.receive([leader], "table")).get(leader, {})
            board.send(leader, "receipt", None)
        return Scores(moment.step, _read_rows(rows), own)

    def _score(
        self, task: Task, moment: Moment, draw: Callable[[SampleOrder], Summary | None]
    ) -> SiteScores | None:
        """Calls ``draw`` once; with an order of no calls if this rank has nothing to score."""
        task.check()
        blanks = BlankBatches()
        real = task.scorer.summarize(_read_held_out(task, blanks))
        num_real = len(real.features)
        if 0 < num_real < MIN_IMAGES:
            self._report_too_few(f"{num_real} held-out images", "for scores", MIN_IMAGES)
        calls = _make_calls(task, moment, blanks) if num_real >= MIN_IMAGES else []
        fake = draw(SampleOrder(calls, blanks.shape[1:]))
        if fake is None:
            return None
        if real.features.shape[1] != fake.features.shape[1]:
            raise ValueError(
                f"attach: gan.evaluate has {real.features.shape[1]} features of a real image, but "
                f"{fake.features.shape[1]} of a sample; pass the same `features` at all ranks"
            )
        train = None if real.thumbnails is None else self._read_train(task)
        if train is not None and fake.thumbnails is not None and train.shape[1:] != fake.thumbnails.shape[1:]:
            raise ValueError("attach: gan.evaluate needs the images of `train` in the size of the samples")
        with plain_torch():
            return make_site_scores(task.scorer.score(real, fake, train))

    def _read_train(self, task: Task) -> Tensor | None:
        batches = map(find_images, iterate_batches(task.train))
        thumbnails = [task.scorer.make_thumbnails(images) for images in batches]
        count = sum(map(len, thumbnails))
        if task.train is not None and count < MIN_RELIABLE_IMAGES:
            self._report_too_few(f"{count} training images", "to test for copies", MIN_RELIABLE_IMAGES)
        return torch.cat(thumbnails) if thumbnails else None

    def _report_too_few(self, images: str, purpose: str, least: int) -> None:
        if purpose not in self._reported_purposes:
            self._reported_purposes.add(purpose)
            logging.getLogger("dance.gan").warning(
                f"dance.gan: the {images} of node {self._rank} are too few {purpose}; give {least}"
            )


def _make_calls(task: Task, moment: Moment, blanks: BlankBatches) -> list[object]:
    assert task.inputs is not None
    calls = []
    with _keep_sectors(moment.sectors, batch_size=blanks.shape[0]):
        for batch in blanks.draw(task.count):
            inputs = task.inputs(batch)
            if any(tensor.isnan().any() for tensor in trees.list_tensors(inputs)):
                raise ValueError(
                    "attach: the function `inputs` uses the pixels of a batch, which gan.evaluate never "
                    "sends; score a translator against its targets with gan.preview, or return only noise "
                    "and labels"
                )
            if moment.check_inputs is not None:
                moment.check_inputs(inputs, is_training=False, batch=batch)
            calls.append(trees.map_tensors(Tensor.clone, inputs))
    return calls


@contextmanager
def _keep_sectors(sectors: Sectors, batch_size: int) -> Iterator[None]:
    """Undoes what `gan.randn` notes within the block, on which the method of training depends."""
    was_used = sectors.is_used
    shapes = copy.deepcopy(sectors.shapes)
    sectors.shapes.batch_size = batch_size
    try:
        yield
    finally:
        sectors.is_used = was_used
        sectors.shapes = shapes


def _serve(task: Task, moment: Moment, board: Board, sites: Sequence[int]) -> None:
    task.check()
    for site, fields in board.receive(sites, "inputs"):
        if fields is None:
            continue
        try:
            order = SampleOrder(*trees.join(fields[0], map(Tensor.to, fields[1], fields[2])))
            summary = _draw(task, moment, order)
        except Exception as error:  # the script's generator may raise anything for a site's inputs
            board.send(site, "summary", f"{type(error).__name__}: {error}")
            continue
        if summary is not None:
            unit = float(summary.features.abs().max()) or 1.0
            board.send(site, "summary", [unit, (summary.features / unit).half(), *summary[1:]])


def _draw(task: Task, moment: Moment, order: SampleOrder) -> Summary | None:
    if not order.calls:
        return None
    with seeded(_SEED - 1, moment.device), use_eval_mode(task.generator):
        return task.scorer.summarize(_generate(task.generator, order, task.count))


def _read_held_out(task: Task, blanks: BlankBatches) -> Iterator[Tensor]:
    for batch in iterate_batches(task.held_out):
        images = find_images(batch)
        if len(images):
            _check_real(task.scorer, images)
            blanks.add(batch)
            yield images


def _check_real(scorer: Scorer, images: Tensor) -> None:
    """Raises ValueError for real images that clipping would spoil."""
    if not images.isfinite().all():
        raise ValueError("attach: gan.evaluate got real images with NaN or infinity; fill those pixels")
    if images.dim() == 4 and scorer.scale(images).abs().max() > 1 + _RANGE_MARGIN:
        raise ValueError(
            f"attach: gan.evaluate got real images from {float(images.min()):g} to {float(images.max()):g}, "
            f"but value_range is {scorer.value_range}; pass the values of black and white at all ranks"
        )


def _generate(generator: nn.Module, order: SampleOrder, count: int) -> Iterable[Tensor]:
    """Yields up to ``count`` samples: of each call, the first output in the shape of the real images."""
    device = next((tensor.device for tensor in (*generator.parameters(), *generator.buffers())), None)
    for call in order.calls:
        args, kwargs = trees.split_arguments(trees.map_tensors(lambda tensor: tensor.to(device), call))
        outputs = trees.list_tensors(generator(*args, **kwargs))
        samples = next((output for output in outputs if output.shape[1:] == order.sample_shape), None)
        if samples is None:
            raise ValueError(
                f"attach: gan.evaluate got real images of the shape {order.sample_shape}, but the generator "
                f"returns {[tuple(output.shape[1:]) for output in outputs]}; convert them as for training"
            )
        yield samples[:count]
        count -= len(samples)
        if count <= 0:
            return


def _fetch_summary(board: Board, order: SampleOrder) -> Summary | None:
    """Returns None if the G-Node is away, or if nothing was ordered."""
    structure, tensors = trees.split(tuple(order))
    fields = [structure, list(map(_narrow, tensors)), [tensor.dtype for tensor in tensors]]
    board.send(_HUB, "inputs", fields if order.calls else None)
    reply = dict(board.receive([_HUB], "summary")).get(_HUB) if order.calls else None
    if reply is None:
        return None
    if isinstance(reply, str):
        raise ValueError(f"attach: gan.evaluate has failed at rank 0 for this site's inputs, with {reply}")
    with blame_sender(_HUB):
        unit, features, colours, thumbnails = reply
        # Rank 0 cuts the samples at its own count, which may exceed this site's.
        if any(part is not None and len(part) > _MAX_COUNT for part in (features, thumbnails)):
            raise ValueError(f"it describes more than {_MAX_COUNT} samples")
        return Summary(unit * features.float(), colours, thumbnails)


def _narrow(tensor: Tensor) -> Tensor:
    """Halves the bytes of noise."""
    least, most = _NOISE_PEAKS
    is_like_noise = tensor.dtype == torch.float32 and tensor.numel() and least < tensor.abs().max() < most
    return tensor.half() if is_like_noise else tensor


def _read_rows(rows: Mapping[int, Mapping[str, Any] | None]) -> dict[int, SiteScores]:
    """Raises PeerError unless the rows hold numbers."""
    sites = {}
    for site, row in sorted(rows.items()):
        if row is not None:
            with blame_sender(site):
                sites[site] = SiteScores(**row)
                sites[site].format_cells()
    return sites
