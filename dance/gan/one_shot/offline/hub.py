"""The hub's last offline step: it merges the nodes' generators, and writes the folder of a run.

There are three kinds of files. A "generator" file has an expert that a node has trained by the hub's plan, so
the hub knows which nodes are missing. "gaussians" and "private" hold mixtures of Gaussians, without and with
differential privacy, and need no plan. The folder keeps copies of all files for later joins.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from dance.base.files import lock_folder, write_atomic
from dance.base.threads import use_torch_threads
from dance.base.write_text import escape_invisible
from dance.data import ImageData
from dance.data.common.images import format_shape
from dance.distributed.exchange import Count
from dance.errors import DanceError
from dance.gan.builtin.config.defaults import with_model_defaults
from dance.gan.builtin.config.settings import OFFLINE_PLAN_FIELDS
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.output.folder import RunFolder
from dance.gan.builtin.output.migration import RELATIVE
from dance.gan.builtin.output.rows import build_row, make_line
from dance.gan.builtin.output.trained import export_run
from dance.gan.builtin.process import say
from dance.gan.builtin.stopping import Stop
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.one_shot.container import File, read
from dance.gan.one_shot.experts.hub import Hub
from dance.gan.one_shot.offline.fields import NodeFields, index_by_name, load_images, read_common_format
from dance.gan.one_shot.offline.gaussians import KIND as GAUSSIANS
from dance.gan.one_shot.offline.gaussians import merge_gaussians
from dance.gan.one_shot.offline.node_plan import NodePlan, read_plan
from dance.gan.one_shot.offline.private import KIND as PRIVATE
from dance.gan.one_shot.offline.private import merge_private
from dance.gan.one_shot.private.terms import describe_guarantee
from dance.gan.scores.scorer import Evaluation

_DIGEST_LENGTH = 16  # in the names of the copies of files without a plan
_COMMON_TO_PLANS = ("run", "names", "shape", "range", "classes", "config")  # of one run


@dataclass(frozen=True, kw_only=True)
class Joined:
    """The outcome of `join`.

    Attributes:
        folder: The folder of the run.
        names: The nodes whose generators it has.
        missing: The other nodes of the plan.
        share: Their share of all images.
        evaluation: The comparison with real images; None without any.
    """

    folder: Path
    names: tuple[str, ...]
    missing: tuple[str, ...]
    share: float
    evaluation: Evaluation | None = None


@plain_torch()
def join(
    generators: Iterable[str | Path], out: str | Path, *, data: str | Path | ImageData | None = None
) -> Joined:
    """Merges the nodes' generators into one, in a folder for `load_generator` and `dance sample`.

    Generators that were merged there before are kept, so that a late one can be added alone.

    Args:
        generators: Files of `train`, of `gaussians`, or of `private`.
        out: The folder of the run.
        data: Real images at the hub to evaluate on; they are converted as at the nodes. With private
            generators they count as public: the scores depend on them, but no picture shows them.

    Returns:
        The merged and the missing nodes, and the evaluation.

    Raises:
        ValueError: The images of `data` have another shape.
        DanceError: A file is damaged or does not fit the others, or `out` cannot be written.

    Example::

        missing = join(["clinic-a.generator", "clinic-b.generator"], "runs/joined").missing
    """
    paths = list(generators)
    if not paths:
        raise DanceError("no generator to join; name the files that the nodes have sent")
    first_kind = read(paths[0]).kind
    kind = first_kind if first_kind in _MERGERS else "generator"
    new_files = [read(path, kind) for path in paths]
    out = Path(out).expanduser()
    with lock_folder(out, secrets.token_hex(7), say), use_torch_threads(1):
        inputs = _Inputs(new_files, out)
        real_data = None if data is None else _load_real_data(data, inputs.reference, inputs.shape)
        generator, classes = _MERGERS[kind](list(inputs.files.values()))
        evaluation = _write_run_folder(inputs, generator, classes, real_data, out)
        export_run(out)
    return Joined(
        folder=out,
        names=tuple(name for name in inputs.numbers if name in inputs.files),
        missing=inputs.missing,
        share=math.fsum(generator.tensors["shares"][inputs.numbers[name] - 1] for name in inputs.missing),
        evaluation=evaluation,
    )


class _Inputs:
    """The new files, and those of the same run that were joined into ``out`` before. It checks that all fit.

    Attributes:
        reference: The first new file, which determines the plan and the conversion of images.
        files: All files, by the names of their nodes.
        numbers: Those of all nodes by name, from 1, also of the `missing` ones.
    """

    def __init__(self, new_files: Sequence[File], out: Path) -> None:
        self.reference = reference = new_files[0]
        kind = reference.kind
        kept_files = [read(path, kind) for path in sorted((out / "checkpoints").glob(f"node-*.{kind}"))]
        run = reference.metadata.get("run")
        self.earlier_files = [file for file in kept_files if file.metadata.get("run") == run]
        self.files = index_by_name([*self.earlier_files, *new_files])
        names = _read_planned_names(self.files, reference) if kind == "generator" else tuple(self.files)
        self.numbers = {name: number for number, name in enumerate(names, start=1)}
        self.missing = tuple(name for name in names if name not in self.files)
        self.shape, self.value_range = read_common_format(list(self.files.values()))


def _read_planned_names(files: Mapping[str, File], reference: File) -> tuple[str, ...]:
    """Returns the names of all nodes in the reference's plan. Raises DanceError for a file of another."""
    plan = read_plan(reference)
    for name, file in files.items():
        other_plan = read_plan(file)
        if any(getattr(other_plan, field) != getattr(plan, field) for field in _COMMON_TO_PLANS):
            raise DanceError(
                f"{escape_invisible(file.path)} is of another plan than {escape_invisible(reference.path)}; "
                f"join those of one plan, and let {escape_invisible(name)} train with that one"
            )
    return plan.names


def _merge_experts(files: Sequence[File]) -> tuple[FinishedGenerator, tuple[str, ...]]:
    """Merges the generators of one plan. Returns the result, and the names of its classes."""
    plan = read_plan(files[0])
    # The model's defaults must not replace the settings that the plan holds.
    config = with_model_defaults(plan.config, (*OFFLINE_PLAN_FIELDS, "experts.batches"))
    hub = Hub(config, plan.shape)
    node_plans = [file.parse(NodePlan) for file in files]
    hub.receive({node_plan.number: file for node_plan, file in zip(node_plans, files, strict=True)})

    # Only the sum of the missing nodes' shares is known, so they get equal parts of it.
    shares = {node_plan.number: node_plan.share for node_plan in node_plans}
    num_missing = len(plan.names) - len(files)
    missing_share = max(0.0, 1.0 - sum(shares.values())) / max(1, num_missing)
    hub.shares = [shares.get(number, missing_share) for number in range(1, len(plan.names) + 1)]
    hub.finish()
    return hub.generator, plan.classes


_MERGERS: Mapping[str, Callable[[Sequence[File]], tuple[FinishedGenerator, tuple[str, ...]]]] = {
    "generator": _merge_experts,
    GAUSSIANS: merge_gaussians,
    PRIVATE: merge_private,
}


def _write_run_folder(
    inputs: _Inputs,
    generator: FinishedGenerator,
    classes: Sequence[str],
    real_data: ImageData | None,
    out: Path,
) -> Evaluation | None:
    """Writes checkpoint, pictures and summary as a connected run would. Returns the evaluation, if any."""
    names = ", ".join(inputs.numbers)
    config = replace(generator.config, out=str(out), data=names, simulate=True, evaluate_accuracy="off")
    if inputs.reference.metadata.get("image_fit") == "pad":
        # Thus `dance evaluate` converts real images as the nodes did.
        _, height, _ = inputs.shape
        config = replace(config, image_fit="pad", image_size=height)
    image_info: dict[str, Any] = {
        "shape": list(inputs.shape),
        "class_names": list(classes),
        "range": None if inputs.value_range is None else list(inputs.value_range),
        # If any file lacks this mark, the generator is sampled as earlier versions did.
        RELATIVE: all(file.metadata.get(RELATIVE) is True for file in inputs.files.values()),
    }
    outcome: dict[str, object] = {"interrupted": False, "missing": inputs.missing}
    if config.is_private:  # The summary states the privacy guarantee.
        outcome.update(describe_guarantee(replace(config, public_test=real_data is not None)))
    traffic_rows = []
    for name, file in inputs.files.items():
        count = Count(sent_messages=1, sent_bytes=len(file.raw), raw_sent_bytes=len(file.raw))
        traffic_rows.append(build_row(inputs.numbers[name], {file.kind: count}, {}, None, {}))
    shown = None if config.is_private else real_data
    resumes = bool(inputs.earlier_files)
    with Stop() as stop:
        folder = RunFolder(config, image_info, stop, scored=real_data, shown=shown, resumes=resumes)
        with stop.saving():
            folder.continue_after(config.rounds)
            folder.store("checkpoints", generator.tensors, config.rounds, {"algorithm": {}, "seconds": 0.0})
            _copy_inputs(inputs, out / "checkpoints")
        folder.end(generator, make_line(traffic_rows, config, config.rounds, 0.0), outcome)
    return folder.evaluation


def _copy_inputs(inputs: _Inputs, folder: Path) -> None:
    """Keeps the files for later joins. Only a plan gives nodes numbers that stay when others are added."""
    for name, file in inputs.files.items():
        node_id = f"{inputs.numbers[name]:03d}" if file.kind == "generator" else file.digest[:_DIGEST_LENGTH]
        write_atomic(folder / f"node-{node_id}.{file.kind}", file.raw)


def _load_real_data(data: str | Path | ImageData, file: File, shape: tuple[int, int, int]) -> ImageData:
    """Loads the hub's real images, converted like those of `file`. Raises ValueError for another shape."""
    images = load_images(data, file.parse(NodeFields).conversion)
    if images.shape != shape:
        raise ValueError(
            f"--data: images in {escape_invisible(images.name)} are {format_shape(images.shape)}, and the "
            f"generators draw {format_shape(shape)}; give images like those at the nodes"
        )
    return images
