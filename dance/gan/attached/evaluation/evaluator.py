"""One rank's part in an evaluation."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from dance.gan.attached.base import trees
from dance.gan.attached.base.role import MAIN_RANK, Notices, Role
from dance.gan.attached.base.sampler import split_arguments, use_eval_mode
from dance.gan.attached.evaluation.board import Board
from dance.gan.attached.evaluation.images import BlankBatches, find_images, iterate_batches
from dance.gan.attached.evaluation.scores import Scores, SiteScores, score_site
from dance.gan.attached.evaluation.summary import Summarizer, Summary
from dance.gan.attached.protocol.requests import blame_sender
from dance.gan.common.copies import MIN_RELIABLE_IMAGES
from dance.gan.common.scores import MIN_IMAGES
from dance.gan.common.torch_defaults import plain_torch, seeded

_SEED = 0xE7A1  # equal inputs in each evaluation make the scores compare over time
_MAX_COUNT = 5000
_ANSWER_S = 600.0  # a question or an answer may take that long without a warning
_NOISE_PEAKS = (0.1, 10.0)  # float16 keeps three digits of a tensor whose largest value is between these


class SampleOrder(NamedTuple):
    """What a site asks of the generator."""

    calls: list[object]  # the results of the script's function `inputs`
    sample_shape: tuple[int, ...]


@dataclass(frozen=True, kw_only=True)
class Evaluation:
    """The arguments of `AttachedGan.evaluate`."""

    held_out: object
    train: object
    inputs: Callable[[Any], object] | None
    generator: nn.Module
    summarizer: Summarizer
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
        black, white = self.summarizer.value_range
        if not -math.inf < black < white < math.inf:
            raise ValueError(f"attach: expected value_range to be (black, white), got ({black}, {white})")


class Evaluator:
    """``board`` is None in a process that runs alone. With ``is_served`` only rank 0 has the generator."""

    def __init__(self, role: Role, rank: int, board: Board | None, *, is_served: bool) -> None:
        self._role = role
        self._rank = rank
        self._board = board
        self._is_served = is_served
        self._notices = Notices()

    @torch.no_grad()
    def evaluate(self, task: Evaluation) -> Scores:
        progress = self._role.progress
        if self._role.is_behind_run:
            return Scores(progress.step, {})
        with seeded(_SEED + self._rank, self._role.models.device):
            if self._board is None:
                own = self._score(task, lambda order: self._draw(task, order))
                return Scores(progress.step, {self._rank: own} if own and task.share else {}, own)
            with self._board.meet(progress.epoch, "gan.evaluate"):
                return self._evaluate_together(task, self._board)

    def ask(
        self,
        question: Callable[[int], object] | None,
        answer: Callable[[Any], object] | None,
        max_nbytes: int | None,
    ) -> dict[int, Any]:
        board = self._board
        if board is None or self._role.is_behind_run:
            return {}
        with board.meet(self._role.progress.epoch, "gan.ask", _ANSWER_S):
            if self._rank != MAIN_RANK:
                for _, own_question in board.receive([MAIN_RANK], "question", max_nbytes):
                    board.send(MAIN_RANK, "answer", answer(own_question) if answer else None)
                # A site that went on at once would soon give up waiting for rank 0 in its next call.
                list(board.receive([MAIN_RANK], "end"))
                board.send(MAIN_RANK, "receipt", None)
                return {}
            sites = [node for node in sorted(self._role.stats()["nodes"]) if node != MAIN_RANK]
            for site in sites:
                board.send(site, "question", question(site) if question else None)
            answers = dict(board.receive(sites, "answer", max_nbytes))
            for site in sites:
                board.send(site, "end", None)
            list(board.receive(sites, "receipt"))
            return answers

    def _evaluate_together(self, task: Evaluation, board: Board) -> Scores:
        leader, *followers = sorted(self._role.stats()["nodes"])
        if self._is_served and self._rank != MAIN_RANK:
            own = self._score(task, lambda order: _fetch_summary(board, order))
        else:
            if self._is_served:
                self._serve(task, board, followers)
            own = self._score(task, lambda order: self._draw(task, order))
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
        return Scores(self._role.progress.step, _read_rows(rows), own)

    def _score(self, task: Evaluation, draw: Callable[[SampleOrder], Summary | None]) -> SiteScores | None:
        """Calls ``draw`` once; with an order of no calls if this rank has nothing to score."""
        task.check()
        blanks = BlankBatches()
        real = task.summarizer.summarize(_read_held_out(task, blanks))
        if real is not None and len(real.features) < MIN_IMAGES:
            self._report_too_few(f"{len(real.features)} held-out images", "for scores", MIN_IMAGES)
            real = None
        calls = [] if real is None else self._make_calls(task, blanks)
        fake = draw(SampleOrder(calls, blanks.shape[1:]))
        if real is None or fake is None:
            return None
        train_thumbnails = None if real.thumbnails is None else self._read_train(task)
        with plain_torch():
            return score_site(real, fake, train_thumbnails)

    def _read_train(self, task: Evaluation) -> Tensor | None:
        batches = map(find_images, iterate_batches(task.train))
        thumbnails = [task.summarizer.make_thumbnails(images) for images in batches]
        count = sum(map(len, thumbnails))
        if task.train is not None and count < MIN_RELIABLE_IMAGES:
            self._report_too_few(f"{count} training images", "to test for copies", MIN_RELIABLE_IMAGES)
        return torch.cat(thumbnails) if thumbnails else None

    def _report_too_few(self, images: str, purpose: str, least: int) -> None:
        self._notices.log_once(
            purpose, f"the {images} of node {self._rank} are too few {purpose}; give {least}"
        )

    def _make_calls(self, task: Evaluation, blanks: BlankBatches) -> list[object]:
        assert task.inputs is not None
        with self._keep_sectors(batch_size=blanks.shape[0]):
            return [self._make_call(task.inputs, batch) for batch in blanks.draw(task.count)]

    def _make_call(self, make_inputs: Callable[[Any], object], batch: object) -> object:
        inputs = make_inputs(batch)
        if any(tensor.isnan().any() for tensor in trees.list_tensors(inputs)):
            raise ValueError(
                "attach: the function `inputs` uses the pixels of a batch, which gan.evaluate never sends; "
                "score a translator against its targets with gan.preview, or return only noise and labels"
            )
        if self._role.guard is not None:
            self._role.guard.check_inputs(inputs, is_training=False, batch=batch)
        return trees.map_tensors(Tensor.clone, inputs)

    @contextmanager
    def _keep_sectors(self, batch_size: int) -> Iterator[None]:
        """Undoes what `gan.randn` notes within the block, on which the method of training depends."""
        sectors = self._role.sectors
        was_used = sectors.is_used
        shapes = copy.deepcopy(sectors.shapes)
        sectors.shapes.batch_size = batch_size
        try:
            yield
        finally:
            sectors.is_used = was_used
            sectors.shapes = shapes

    def _serve(self, task: Evaluation, board: Board, sites: Sequence[int]) -> None:
        task.check()
        for site, fields in board.receive(sites, "inputs"):
            if fields is None:
                continue
            try:
                order = SampleOrder(*trees.join(fields[0], map(Tensor.to, fields[1], fields[2])))
                summary = self._draw(task, order)
            except Exception as error:  # the script's generator may raise anything for a site's inputs
                board.send(site, "summary", f"{type(error).__name__}: {error}")
                continue
            if summary is not None:
                unit = float(summary.features.abs().max()) or 1.0
                board.send(site, "summary", [unit, (summary.features / unit).half(), *summary[1:]])

    def _draw(self, task: Evaluation, order: SampleOrder) -> Summary | None:
        with seeded(_SEED - 1, self._role.models.device), use_eval_mode(task.generator):
            return task.summarizer.summarize(_generate(task.generator, order, task.count))


def _read_held_out(task: Evaluation, blanks: BlankBatches) -> Iterator[Tensor]:
    for batch in iterate_batches(task.held_out):
        images = find_images(batch)
        if len(images):
            task.summarizer.check_real(images)
            blanks.add(batch)
            yield images


def _generate(generator: nn.Module, order: SampleOrder, count: int) -> Iterable[Tensor]:
    """Yields up to ``count`` samples: of each call, the first output in the shape of the real images."""
    device = next((tensor.device for tensor in (*generator.parameters(), *generator.buffers())), None)
    for call in order.calls:
        args, kwargs = split_arguments(trees.map_tensors(lambda tensor: tensor.to(device), call))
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
    board.send(MAIN_RANK, "inputs", fields if order.calls else None)
    reply = dict(board.receive([MAIN_RANK], "summary")).get(MAIN_RANK) if order.calls else None
    if reply is None:
        return None
    if isinstance(reply, str):
        raise ValueError(f"attach: gan.evaluate has failed at rank 0 for this site's inputs, with {reply}")
    with blame_sender(MAIN_RANK):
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
