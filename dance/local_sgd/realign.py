"""Finds out how the ranks' models differ, and makes them agree on one model again.

A message is refused if the ranks were about to send different tensors, as after a layer was replaced. This is
rare, so the repair blocks on the other ranks and sends descriptions as JSON.

A parameter's *former name* is the one that it had when the ranks last agreed. ``model.trained`` and
``model.loaded`` go by former names.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from itertools import chain

import torch
import torch.distributed as dist

from dance.base.snapshot import unwrap_snapshot
from dance.codecs.feedback import ErrorFeedback
from dance.distributed.engine.bypass import bypass
from dance.distributed.engine.group import get_group_and_state
from dance.distributed.engine.pieces import Pieces
from dance.distributed.groups.model_tensors import (
    check_layouts,
    digest,
    find_differing,
    get_real_values,
    is_frozen,
)
from dance.distributed.groups.settings_check import GroupGather, describe_differences, gather_settings
from dance.local_sgd.masks import find_newly_pruned
from dance.local_sgd.model import Survey, Tensors, TrackedModel
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.vectors import copy_tensors, is_encodable

_RESUME_REMEDY = (
    "resume all ranks from the same checkpoint; if it was saved after an exception or a signal, load only "
    "the model, before you make LocalSGD"
)
_REMEDIES = {
    "round": _RESUME_REMEDY,
    "start": _RESUME_REMEDY,
    "step at the resume": _RESUME_REMEDY,
    "steps into the round": "call what saves or evaluates at all ranks, after the same step",
}


@dataclass(kw_only=True)
class _Report:
    """A rank's description of its model for the others, by the parameters' current names.

    Attributes:
        position: Values that must be equal at all ranks, by their keys in `_REMEDIES`.
        layout: The shapes of parameters and buffers.
        changed: Trained parameters that have changed since they were sent.
        fresh: Parameters without a common start: new or unfrozen ones, and frozen ones that have changed.
        trained: Parameters that need a start.
        buffers: Buffers that have changed.
        loaded: Parameters that `load_state_dict` has loaded.
        is_replaced: Whether the program has put in weights that must not pass through a codec.
        suspects, masked: Parameters that this rank seems to mask, and those that it knows all ranks to mask.
        pruned: Suspects with weights that have become zero.
    """

    position: dict[str, object]
    layout: dict[str, str]
    changed: list[str]
    fresh: list[str]
    trained: list[str]
    buffers: list[str]
    loaded: list[str]
    is_replaced: bool
    suspects: list[str]
    masked: list[str]
    pruned: list[str]


def realign(shared: SharedModel, schedule: Schedule) -> None:
    """Makes the ranks agree on the current parameters and buffers, and gives ``shared`` their start.

    Raises:
        ValueError: At all ranks, if they are at different places in the run, or hold different tensors.
    """
    model = shared.model
    peers = _Peers(shared.placement.group)
    survey = model.survey(buffers=True)
    own_report = _make_report(shared, schedule, survey)
    reports = peers.exchange(own_report)
    _check_reports(reports)

    fresh_names = _union(report.fresh for report in reports)
    diverged_names = _average_fresh_tensors(model, survey, reports, peers)
    trained_names = _union(report.trained for report in reports) | diverged_names
    former_names = {}  # of the parameters that already have a start
    for name, former_name in survey.former_names.items():
        has_start = former_name in model.trained and name not in fresh_names
        if has_start and name in trained_names:
            former_names[name] = former_name

    _agree_on_masks(shared, reports, own_report)
    if any(report.is_replaced for report in reports):
        new_starts = {name: get_real_values(survey.parameters[name]) for name in former_names}
        peers.average_unequal(list(new_starts.values()), contributes=model.is_replaced)
        model.touched = set()
        start_digests = {report.position["start"] for report in reports}
        if len(start_digests) > 1:
            shared.outer_optimizer.state.clear()  # an interrupted message has changed it at some ranks
    else:
        loaded_by_any = _union(report.loaded for report in reports)
        loaded_by_all = loaded_by_any.intersection(*(report.loaded for report in reports))
        new_starts = _average_loaded_weights(model, sorted(loaded_by_all), former_names, peers)
        # Later loads of single ranks are averaged like updates.
        initial_names = loaded_by_any - loaded_by_all if schedule.round == 0 else set()
        pruned_names = _union(report.pruned for report in reports)  # a codec would round their move to zero
        for name in sorted((initial_names | pruned_names) & former_names.keys()):
            new_starts[name] = get_real_values(survey.parameters[name])
            contributes = name in own_report.loaded or name not in initial_names
            peers.average_unequal([new_starts[name]], contributes=contributes)
        changed_names = _union(report.changed for report in reports)
        model.touched = changed_names.intersection(former_names)
        model.touched.update(new_starts)

    trained = {name: param for name, param in survey.parameters.items() if name in trained_names}
    frozen = {name: param for name, param in survey.parameters.items() if name not in trained_names}
    model.track(trained, frozen)
    model.record_full_agreement()  # later surveys compare frozen parameters and buffers with this state
    model.loaded = {}
    model.is_replaced = False
    shared.resume_point = None  # the ranks have now compared where they resumed
    shared.placement.bytes_sent += peers.bytes_sent
    _rebuild_start(shared, former_names, new_starts)


def _make_report(shared: SharedModel, schedule: Schedule, survey: Survey) -> _Report:
    """Returns this rank's report; ``survey`` lists the model's present tensors and their changes."""
    model = shared.model
    position = schedule.position()  # "round", and "steps into the round" if ranks step together
    position["start"] = f"digest {digest(shared.start.values):014x}"
    if not shared.options.has_members:  # in an elastic run, a node that joins has loaded nothing
        resume_step = None
        if shared.resume_point is not None:
            _, resume_step = shared.resume_point
        position["step at the resume"] = resume_step
    current_names = {former_name: name for name, former_name in survey.former_names.items()}
    # These are the parameters that have changed, but still have the shape and the device of their start.
    fitting_spans = shared.select_fitting(shared.start.spans)
    changed_spans = shared.select_changed(fitting_spans)
    suspects = shared.list_suspects(fitting_spans.keys() & current_names.keys())
    tensors = survey.parameters | model.averaged_buffers()
    loaded_names = model.loaded.keys() & current_names.keys()
    return _Report(
        position=position,
        layout={name: str(tuple(tensor.shape)) for name, tensor in tensors.items()},
        changed=sorted(current_names[name] for name in changed_spans if name in current_names),
        fresh=survey.fresh_names + [current_names[name] for name in survey.changed_digests],
        trained=[name for name in survey.parameters if _is_trained(name, survey, model)],
        buffers=list(survey.buffers),
        loaded=sorted(current_names[name] for name in loaded_names),
        is_replaced=model.is_replaced,
        suspects=sorted(current_names[name] for name in suspects),
        masked=sorted(shared.masked_names),
        pruned=sorted(current_names[name] for name in find_newly_pruned(model, suspects, shared.tensors)),
    )


def _is_trained(name: str, survey: Survey, model: TrackedModel) -> bool:
    """Returns whether a parameter needs a start: it had one, was unfrozen, or is new and not frozen."""
    former_name = survey.former_names.get(name)
    if former_name is None:
        return not is_frozen(survey.parameters[name])
    return former_name in model.trained or name in survey.fresh_names


def _check_reports(reports: list[_Report]) -> None:
    """Raises ValueError if the ranks differ in their position, or in the names or shapes of tensors."""
    positions = [report.position for report in reports]
    gets_new_start = any(report.is_replaced for report in reports)
    for key in ("round", "steps into the round", "start", "step at the resume"):
        if key not in positions[0] or (key == "start" and gets_new_start):
            continue
        values_by_rank = describe_differences(positions, key, "rank")
        if values_by_rank:
            raise ValueError(f"local_sgd: ranks differ in their {key}: {values_by_rank}; {_REMEDIES[key]}")
    check_layouts("local_sgd", [report.layout for report in reports])


def _union(names_by_rank: Iterable[Iterable[str]]) -> set[str]:
    """Returns the names that any rank has listed."""
    return set(chain.from_iterable(names_by_rank))


def _average_fresh_tensors(
    model: TrackedModel, survey: Survey, reports: list[_Report], peers: _Peers
) -> set[str]:
    """Averages the changed buffers, and the parameters without a common start.

    Returns:
        Those parameters that differed between ranks. They are averaged from now on even if they are frozen,
        as a moving average is.
    """
    fresh_names = sorted(_union(report.fresh for report in reports))
    fresh_weights = {name: get_real_values(survey.parameters[name]) for name in fresh_names}
    buffers = model.averaged_buffers()
    changed_buffers = [buffers[name] for name in sorted(_union(report.buffers for report in reports))]
    unequal_tensors = peers.average_unequal([*fresh_weights.values(), *changed_buffers])
    encodable_ids = {id(tensor) for tensor in unequal_tensors if is_encodable(tensor)}
    return {name for name, weight in fresh_weights.items() if id(weight) in encodable_ids}


def _agree_on_masks(shared: SharedModel, reports: list[_Report], own_report: _Report) -> None:
    """Gives a fine codec to the parameters that all ranks suspect."""
    known_names = _union(report.masked for report in reports)
    new_names: set[str] = set()
    if shared.is_coarse():
        new_names = set(own_report.suspects).intersection(*(report.suspects for report in reports))
        new_names -= known_names
        shared.judged_names = frozenset(own_report.suspects)
    shared.masked_names = frozenset(known_names | new_names)


def _average_loaded_weights(
    model: TrackedModel, loaded_names: list[str], former_names: Mapping[str, str], peers: _Peers
) -> Tensors:
    """Returns the means of the weights that all ranks have loaded into parameters with a start."""
    weights = {}
    for name in loaded_names:
        if name in former_names:
            weights[name] = model.loaded[former_names[name]]
    if weights:
        peers.average_unequal(list(weights.values()))
    return weights


def _rebuild_start(shared: SharedModel, former_names: Mapping[str, str], new_starts: Tensors) -> None:
    """Gives each trained parameter a start: from ``new_starts``, else its former one, else its weights.

    Only those that keep their former start keep their residuals.
    """
    model = shared.model
    old_starts = shared.tensors
    has_same_names = list(model.trained) == list(old_starts) == list(former_names.values())
    if not has_same_names or shared.start.values.device != model.device:
        kept_starts = {name: old_starts[former_name] for name, former_name in former_names.items()}
        shared.reallocate(model.weights() | kept_starts, kept_starts)
    if new_starts:
        copy_tensors({name: shared.tensors[name] for name in new_starts}, new_starts)
    feedback = shared.options.feedback
    residual_names = {name: former_names[name] for name in former_names if name not in new_starts}
    keeps_all_residuals = residual_names == {name: name for name in old_starts}
    if feedback is not None and not keeps_all_residuals:
        _keep_residuals(feedback, residual_names)


def _keep_residuals(feedback: ErrorFeedback, former_names: Mapping[str, str]) -> None:
    """Keeps only the residuals of ``former_names``, which maps their new names to the old ones."""
    state = unwrap_snapshot(feedback.state_dict())
    for kind in ("residuals", "velocities", "steps"):
        entries = state[kind]
        state[kind] = {}
        for name, former_name in former_names.items():
            if former_name in entries:
                state[kind][name] = entries[former_name]
    state["owed"] = tuple(state["residuals"])  # loading checks that none of these is missing
    feedback.load_state_dict(state)


class _Peers:
    """Blocking, uncompressed collectives in ``group``, with a count of their bytes."""

    def __init__(self, group: dist.ProcessGroup | None) -> None:
        self._group = group
        self._world = dist.get_world_size(group)
        _, group_state = get_group_and_state(group)
        self._device = group_state.device  # the CPU, unless the group has no gloo
        self._gather = GroupGather(group, self._device)
        self._reduced_nbytes = 0

    @property
    def bytes_sent(self) -> int:
        """The bytes that this rank has sent; a ring all-reduce sends 2 (N - 1) / N times its input."""
        return self._gather.bytes_sent + 2 * (self._world - 1) * self._reduced_nbytes // self._world

    def exchange(self, report: _Report) -> list[_Report]:
        """Returns the reports of all ranks, or only this one if all are equal."""
        rows = gather_settings(asdict(report), self._gather)
        if rows is None:
            return [report]
        return [_Report(**row) for row in rows]

    def average_unequal(self, tensors: list[torch.Tensor], *, contributes: bool = True) -> list[torch.Tensor]:
        """Averages those floating-point ``tensors`` that differ between ranks, and returns them."""
        unequal_tensors = find_differing(
            [tensor for tensor in tensors if tensor.is_floating_point()], self._gather
        )
        for tensor in unequal_tensors:
            self._average(tensor, contributes)
        return unequal_tensors

    def _average(self, tensor: torch.Tensor, contributes: bool) -> None:
        """Replaces each element by its mean over the ranks that contribute, and at which it is finite."""
        pieces = Pieces([tensor])
        for span in pieces.spans():  # ranges of limited size, to bound the temporary memory
            values = pieces.gather(span, torch.promote_types(tensor.dtype, torch.float32)).to(self._device)
            is_counted = values.isfinite() & contributes
            total = self._sum(torch.where(is_counted, values, 0.0))
            # Ranks are counted element by element only if some rank leaves out a part of the span.
            coverage = torch.stack([is_counted.all(), is_counted.any()]).int()
            ranks_with_all, ranks_with_any = self._sum(coverage)
            num_ranks = ranks_with_all.reshape(1)
            if ranks_with_any > ranks_with_all:
                num_ranks = self._sum(is_counted.int())
            mean = torch.where(num_ranks > 0, total / num_ranks, values)
            pieces.scatter(span, mean.to(tensor.device))

    def _sum(self, tensor: torch.Tensor) -> torch.Tensor:
        """Replaces ``tensor`` by its sum over all ranks, uncompressed even under `compress_all`."""
        with bypass():
            dist.all_reduce(tensor, group=self._group)
        self._reduced_nbytes += tensor.nbytes
        return tensor
