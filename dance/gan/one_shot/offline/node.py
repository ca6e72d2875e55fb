"""A node's two offline steps: summarising its images, and training its generator by the hub's plan.

A summary file holds two packets: the centres of the clusters of the node's thumbnails, and
their numbers of images. A plan file holds a sampling weight per cluster, followed by those two packets. The
node then trains a GAN alone, its `Expert`. The generator file holds the change of the generator's weights
since their initialisation, followed by the Gaussians of `--model painter`, if there are any.
"""

from __future__ import annotations

import secrets
from dataclasses import replace
from pathlib import Path

from dance.base.files import lock_folder
from dance.base.threads import use_torch_threads
from dance.base.write_text import escape_invisible
from dance.data import ImageData
from dance.data.common.images import format_shape, renumber_classes
from dance.data.common.label_text import adopt_spellings
from dance.errors import DanceError
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.settings import ExpertsConfig
from dance.gan.builtin.data.node_data import NodeData, RunData
from dance.gan.builtin.migration import migrate_expert
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.output.migration import RELATIVE
from dance.gan.builtin.output.reports import Output, Result
from dance.gan.builtin.output.rows import build_row
from dance.gan.builtin.output.usage import Usage
from dance.gan.builtin.process import say
from dance.gan.builtin.session import Session
from dance.gan.builtin.stopping import Stop
from dance.gan.common.devices import check_device
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.one_shot.container import File, prepare_output, read, write
from dance.gan.one_shot.experts.node import Expert
from dance.gan.one_shot.experts.summary import Summary, read_summary, read_weights, summarise, thumbnails
from dance.gan.one_shot.experts.training import Node, train_to_pause
from dance.gan.one_shot.offline.fields import (
    SummaryFields,
    begin_file,
    describe_images,
    list_nonempty_classes,
    load_unprotected_images,
)
from dance.gan.one_shot.offline.node_plan import CENTRES_CODEC, read_plan

_RUN_ID_LENGTH = 16  # of the plan's digest
# Centres come back rounded to 8 bits of values up to 1.
_CENTRE_TOLERANCE = 1 / 127
_COUNT_TOLERANCE_PERCENT = 1  # of all images, for the sum of the differences of the clusters' sizes


@plain_torch()
def summary(
    data: str | Path | ImageData, name: str, out: str | Path, config: RunConfig | None = None
) -> Path:
    """Writes the summary of a node's images: the means of clusters of at least 100 images each.

    Args:
        data: The images: a path, the name of a dataset, or loaded ones.
        name: The name of the node.
        out: The file to write.
        config: How images are converted (`image_size` and the like), and `conditional`, which adds the names
            of their classes. Other settings are ignored.

    Returns:
        The path of the file.

    Raises:
        ValueError: The name or a setting is invalid.
        DanceError: The images cannot be read or have a privacy limit, or `out` cannot be written.

    Example::

        summary("photos", "clinic-a", "clinic-a.summary", RunConfig(image_size=32))
    """
    config = config or RunConfig()
    out = begin_file(name, out, replace(config, conditional=False))
    images = load_unprotected_images(data, name, config)
    with use_torch_threads(1):
        image_summary = summarise(thumbnails(images.images))
    metadata = {"name": name, "images": len(images.images), **describe_images(images, config)}
    if config.conditional:
        metadata["classes"] = list_nonempty_classes(images)
    write(out, "summary", metadata, image_summary.encode(CENTRES_CODEC).values())
    return out


@plain_torch()
def train(
    plan: str | Path,
    data: str | Path | ImageData,
    out: str | Path,
    *,
    folder: str | Path | None = None,
    threads: int = 1,
    device: str = "cpu",
) -> Result:
    """Trains a node's generator according to its plan. After a stop the same call resumes.

    Args:
        plan: The file that the hub has sent.
        data: The images that the summary was made from.
        out: The file to write the generator to.
        folder: Where checkpoints and pictures go; None: `out` with the suffix .run.
        threads: Torch threads.
        device: As in `RunConfig`.

    Returns:
        The result. If it is `interrupted`, rounds are left and `out` is not written.

    Raises:
        ValueError: An argument is invalid.
        DanceError: The plan is damaged or for other images, these have a privacy limit, or writing fails.

    Example::

        train("plans/clinic-a.plan", "photos", "clinic-a.generator")
    """
    if threads < 1:
        raise ValueError(f"--threads: expected at least 1, got {threads}")
    check_device(device)
    plan_file = read(plan, "plan")
    node_plan = read_plan(plan_file)
    reading = replace(node_plan.conversion, conditional=bool(node_plan.classes))
    images = load_unprotected_images(data, node_plan.name, reading)
    if node_plan.classes:
        images = _relabel(images, node_plan.classes)
    out = prepare_output(out)
    run_folder = out.with_suffix(".run") if folder is None else Path(folder).expanduser()
    if run_folder == out:
        raise ValueError(f"--out: {out} is the name of the folder for checkpoints; end it in .generator")
    config = replace(node_plan.config, device=device, threads=threads, data=images.name, out=str(run_folder))

    with lock_folder(run_folder, secrets.token_hex(7), say), use_torch_threads(1):
        expert = Expert(config, NodeData(images=images.images, labels=images.labels), node_plan.number)
        if mismatch := _find_mismatch(images, expert.summary, plan_file):
            raise DanceError(
                f"the images in {escape_invisible(images.name)} are not those that "
                f"{escape_invisible(node_plan.name)} has summarised: {mismatch}; give the same --data as for "
                "`dance by-hand summary` and the plan of this node, or start again with a summary of these "
                "images"
            )
        if config.experts.plan != "none":
            expert.follow_plan(read_weights(plan_file))
        with use_torch_threads(threads):
            result = _train_expert(expert, images, node_plan.name, plan_file.digest)
            if not result.interrupted:
                metadata = {key: value for key, value in plan_file.metadata.items() if key != "images"}
                metadata[RELATIVE] = True  # Files without this mark are sampled as earlier versions did.
                write(out, "generator", metadata, expert.encode_generator().values())
    return result


def _train_expert(expert: Expert, images: ImageData, name: str, plan_digest: str) -> Result:
    """Writes pictures, metrics and checkpoints as a standalone run. Those of another plan are set aside."""
    config = replace(
        expert.config, algorithm="standalone", d_nodes=1, experts=ExpertsConfig(), codecs={}, simulate=True
    )
    run_id = plan_digest[:_RUN_ID_LENGTH]
    checkpoints = config.folder / "checkpoints" / run_id
    if not any(checkpoints.glob("*/*.json")) and (newest := checkpoint.latest(config.folder)):
        saved = checkpoint.load(newest, HUB)
        if saved.meta.get("algorithm", {}).get("plan") == plan_digest:  # It is of version 0.13 or earlier.
            migrate_expert(newest, saved, expert.config, expert.node, checkpoints, images.shape)
    resumes = checkpoints.exists()
    data = RunData(parts=[expert.data], real=images, num_classes=config.num_classes)
    with Stop() as stop, Output(config, data, run_id, stop, Usage(), resumes=resumes, title=name) as output:
        session = Session(config=config, data=data, run_id=run_id, stop=stop, usage=Usage(), output=output)
        node = _OfflineNode(session, expert)
        expert.load(checkpoints)
        output.begin(expert.rounds_done)
        while not output.summary:
            train_to_pause(session, [node])
    return output.make_result()


class _OfflineNode(Node):
    """A node whose reports go to its own folder."""

    def report(self, *, is_last: bool) -> None:
        expert = self.expert
        output = self.session.output
        assert output is not None
        generator = FinishedGenerator(self.session.config, expert.data.shape[1:], expert.g.pack())
        write_line = output.end if is_last else output.record
        write_line(expert.rounds_done, [build_row(HUB, {}, {}, expert.losses, {})], generator)


def _relabel(images: ImageData, classes: tuple[str, ...]) -> ImageData:
    """Makes the labels index the plan's classes. If a test label is not among them, all those are dropped."""
    images = replace(images, class_names=tuple(adopt_spellings(images.class_names, classes)))
    for name in list_nonempty_classes(images):
        if name not in classes:
            raise DanceError(
                f"the plan has no class {escape_invisible(name)}; give the same --data as for `dance by-hand "
                "summary`, or start again with a summary of these images"
            )
    return renumber_classes(images, classes)


def _find_mismatch(images: ImageData, image_summary: Summary, plan_file: File) -> str | None:
    """Says how the images differ from those that the plan was made for, or returns None."""
    planned = plan_file.parse(SummaryFields)
    plan_summary = Summary.decode(read_summary(plan_file, planned.shape, CENTRES_CODEC))
    if images.shape != planned.shape:
        return f"they are {format_shape(images.shape)}, and the plan is for {format_shape(planned.shape)}"
    if len(images.images) != planned.images:
        return f"they are {len(images.images):,}, and the plan is for {planned.images:,}"
    count_error = (image_summary.counts - plan_summary.counts).abs().sum()
    centre_error = (image_summary.centres - plan_summary.centres).abs().max()
    if count_error > planned.images * _COUNT_TOLERANCE_PERCENT / 100 or centre_error > _CENTRE_TOLERANCE:
        return "their clusters differ"
    return None
