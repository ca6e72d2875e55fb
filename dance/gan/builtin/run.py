"""`run` resolves the settings, reads the data, and starts the nodes.

Under torchrun this process is one node. In a simulation, or with a single node, it holds all of them.
Otherwise it launches a local process per node, which gets the final settings and the images.
"""

from __future__ import annotations

import dataclasses
import logging
import os
import pkgutil
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from dance.bandwidth.link import describe_traces
from dance.base import slurm
from dance.base.files import lock_folder
from dance.base.outbox import take_sent
from dance.base.threads import use_torch_threads
from dance.base.transcript import SILENT
from dance.data import ImageData
from dance.data.sets.sources import list_dataset_names
from dance.errors import needed_by
from dance.gan.attached.history import is_diagnostic
from dance.gan.builtin.config import HUB, RunConfig, under_torchrun
from dance.gan.builtin.config.named_settings import list_given
from dance.gan.builtin.config.validation import check_names, validate
from dance.gan.builtin.data.folders import Datasets
from dance.gan.builtin.data.label_history import LabelHistory
from dance.gan.builtin.data.node_data import FOLDERS, RunData, adopt_num_classes, is_private, run_data
from dance.gan.builtin.data.reading import read_user_data
from dance.gan.builtin.launch.agreement import check_data, follow_plan
from dance.gan.builtin.launch.hub_settings import list_shared_settings
from dance.gan.builtin.launch.privacy import check_before_reading, check_limits, redact
from dance.gan.builtin.launch.processes import map_data_file, train_in_processes, write_data_file
from dance.gan.builtin.launch.resolving import Images, Resolution, resolve
from dance.gan.builtin.launch.resuming import find_run_id, migrate_checkpoints
from dance.gan.builtin.launch.stored_data import recall_labels, record_data
from dance.gan.builtin.meeting import Meeting, Plan
from dance.gan.builtin.models import Models
from dance.gan.builtin.models.checks import check_models
from dance.gan.builtin.models.custom import registered
from dance.gan.builtin.models.gaussians import MIN_CLUSTER_IMAGES
from dance.gan.builtin.output.commands import RUN
from dance.gan.builtin.output.following import OnEvaluation
from dance.gan.builtin.output.reports import Output, Result
from dance.gan.builtin.output.trained import export_run
from dance.gan.builtin.output.usage import Usage
from dance.gan.builtin.process import node_device, say, silent
from dance.gan.builtin.session import Session
from dance.gan.builtin.stopping import Stop
from dance.gan.common.pretrained import resnet18
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.common.trained import PROGRAM
from dance.gan.one_shot import gaussians

# The function that takes a `Session`, by algorithm; the others are adversarial.
_ONE_SHOT_RUNS = {
    "experts": "dance.gan.one_shot.experts.method:train",
    "gaussians": "dance.gan.one_shot.gaussians:train",
    "moments": "dance.gan.one_shot.private.method:train",
}
# The engine tells this to the author of a script. The run does as it advises, or says it itself.
_LINES_FOR_SCRIPTS = ("resumed from step", "this run has trained nothing", "rank 0 has no data")
_LOG = logging.getLogger("dance.gan")


@needed_by("dance.gan.run")
def run(
    config: RunConfig,
    *,
    data: Any = None,
    models: Models | None = None,
    on_evaluation: OnEvaluation | None = None,
    progress: bool = True,
    named: Collection[str] = (),
    choose: bool = False,
) -> Result:
    """Trains a generator and writes the run's folder (docs/train.md).

    Several nodes run in local processes, unless they are simulated or torchrun has started them. Under
    torchrun an initialised process group is used and kept: a script that trains several GANs should make one.

    Args:
        config: The settings.
        data: An ImageData, a Dataset or arrays (see `dance.data.from_dataset`), in place of `config.data`.
            With the partition "folders" each D-Node has its own: under torchrun every process passes it, and
            node 0 test images or None; else pass ``{"node-1": ..., "node-2": ..., "test": ...}``.
        models: Custom networks. For your own losses, optimizers or inputs use `dance.gan.attach`.
        on_evaluation: Called with each new line of metrics.jsonl, in this process; under torchrun in that of
            node 0. An exception there ends the run.
        progress: Whether to print progress.
        named: Settings, such as "d_nodes", that override a resumed run's even at their defaults.
        choose: Choose the algorithm and its defaults as `dance train` does, unless "algorithm" is named.

    Returns:
        The folder, the rounds done and the summary.

    Raises:
        ValueError: A setting is invalid; no process has started.
        DanceError: The data cannot be read, or a node has failed.
        NonFiniteError: Training has diverged.

    Example::

        result = run(RunConfig(data="digits", d_nodes=4, simulate=True, out="runs/first"))
        print(result.fid, result.bytes_sent)
    """
    if models is not None and choose:
        named = {*named, "model"}  # Do not choose a model in place of the caller's networks.
    with silent(not progress):
        result = _train(_Call(config, data, models or Models(), on_evaluation, named, choose, announces=True))
        # A stopped run exports only to replace an earlier export, which would be older than its pictures.
        should_export = not result.interrupted or (result.folder / PROGRAM).exists()
        if result.summary and should_export:  # Only node 0 has a summary.
            export_run(result.folder, models)
    return result


def train(
    config: RunConfig,
    *,
    data: Any = None,
    models: Models | None = None,
    on_evaluation: OnEvaluation | None = None,
    named: Collection[str] = (),
    is_preloaded: bool = False,
) -> Result:
    """Like `run`, but without exporting the generator. ``is_preloaded`` is as for `launch_ranks`."""
    return _train(_Call(config, data, models or Models(), on_evaluation, named, is_preloaded=is_preloaded))


@dataclasses.dataclass(frozen=True)
class _Call:
    """The arguments of `run`. ``announces`` prints the choices, and the warnings about settings."""

    settings: RunConfig
    data: Any
    models: Models
    on_evaluation: OnEvaluation | None
    named: Collection[str]
    choose: bool = False
    announces: bool = False
    is_preloaded: bool = False


@plain_torch()
def _train(call: _Call) -> Result:
    check_names(call.settings)
    if not call.settings.simulate:
        slurm.export_unless_sweep()
        if slurm.may_be_sweep():
            _LOG.warning("warning: %s", slurm.TASKS_TRAIN_APART)
    if under_torchrun() and not call.settings.simulate and int(os.environ["WORLD_SIZE"]) > 1:
        return _train_rank(call)
    return _train_locally(call)


def _train_locally(call: _Call) -> Result:
    resolution = resolve(call.settings, call.named, choose=call.choose)  # This suffices to read the images.
    config = resolution.config
    history = recall_labels(config, find_run_id(config))
    config, user_data = _adopt_user_data(config, call.data, history)
    with _register_models(config, call.models) as config, ExitStack() as stack:
        validate(config)
        data = None
        if call.choose and config.resume is None:
            # Choose again, knowing the images, before the folder is claimed: it is named after the algorithm.
            data = run_data(config, user_data)
            resolution = resolve(
                call.settings, call.named, choose=True, images=_describe_images(config, data)
            )
            given = {name: getattr(config, name) for name in ("data", "generator", "discriminator")}
            config = dataclasses.replace(resolution.config, **given)
        if call.announces:
            _announce(resolution)
        lock_id = os.urandom(7).hex()
        stack.enter_context(lock_folder(config.folder, lock_id, say))
        run_id = find_run_id(config)
        if data is None or config.resume is not None:  # The saved settings decide how to read the images.
            data = run_data(config, user_data, history=recall_labels(config, run_id))
        config, data = _prepare(config, data)
        if config.simulate or config.num_nodes == 1:
            return _train_nodes(config, data, run_id, stack.enter_context(Stop()), call.on_evaluation)
        file = stack.enter_context(write_data_file(data))
        del data, user_data  # Free their memory: the processes map the file.
        work = partial(_train_launched_node, config, call.models, run_id)
        return train_in_processes(
            config, work, file, lock_id, call.on_evaluation, is_preloaded=call.is_preloaded
        )


@plain_torch()
def _train_launched_node(config: RunConfig, models: Models, run_id: str, data_descriptor: int) -> None:
    """The launcher has checked everything. The lock lasts while any of its processes does."""
    is_interrupted = False
    with Stop(multiprocess=True) as stop, Meeting(stop, config.timeout) as meeting:
        meeting.agree(Plan(run_id, config.resume is not None, {}))
        with lock_folder(config.folder, os.environ[RUN]), _register_models(config, models) as config:
            data = map_data_file(data_descriptor)
            is_interrupted = _train_nodes(config, data, run_id, stop, None, meeting).interrupted
    if is_interrupted:
        raise KeyboardInterrupt


def _train_rank(call: _Call) -> Result:
    """Only the hub knows whether the run resumes, and with which settings."""
    settings = call.settings
    is_hub = int(os.environ["RANK"]) == HUB
    fresh_settings = dataclasses.replace(settings, resume=None)
    resolution = resolve(settings if is_hub else fresh_settings, call.named, choose=call.choose)
    config = resolution.config
    validate(config, world_size=False)
    proposal = Plan(find_run_id(config), config.resume is not None, list_shared_settings(config))
    with Stop(multiprocess=True) as stop, Meeting(stop, config.timeout) as meeting:
        plan = meeting.agree(proposal)
        if not is_hub:
            config = settings if plan.resumes else dataclasses.replace(config, resume=settings.resume)
        with _register_models(config, call.models) as config:  # The plan of a resume has their names.
            config = follow_plan(config, list_given(settings, call.named), plan, meeting.node)
        if call.announces and not plan.resumes:
            _announce(resolution)
        return _follow_plan(call, config, plan, stop, meeting)
    return Result(folder=config.folder, rounds=config.rounds, interrupted=False)  # It has ended already.


def _follow_plan(call: _Call, config: RunConfig, plan: Plan, stop: Stop, meeting: Meeting) -> Result:
    validate(config)
    history = recall_labels(config, plan.run_id, meeting.gather)
    config, user_data = _adopt_user_data(config, call.data, history)
    check_before_reading(config, user_data)
    with _register_models(config, call.models) as config, lock_folder(config.folder, plan.launch_id, say):
        data = run_data(config, user_data, meeting.gather, history=history)
        if data.real is not None and config.partition != FOLDERS:
            check_data(data.real, meeting.gather, private=is_private(config))
        config, data = _prepare(config, data)
        return _train_nodes(config, data, plan.run_id, stop, call.on_evaluation, meeting)


def _train_nodes(
    config: RunConfig,
    data: RunData,
    run_id: str,
    stop: Stop,
    on_evaluation: OnEvaluation | None,
    meeting: Meeting | None = None,
) -> Result:
    """Trains the nodes of this process."""
    session = Session(config=config, data=data, run_id=run_id, stop=stop, usage=Usage(), meeting=meeting)
    _describe_session(session)
    take_sent()  # The messages so far are not this run's.
    with use_torch_threads(config.threads), _hide_engine_lines(), ExitStack() as stack:
        if session.node == HUB:
            resumes = config.resume is not None or session.checkpoints.exists()  # The hub may have returned.
            output = Output(config, data, run_id, stop, session.usage, on_evaluation, resumes=resumes)
            session.output = stack.enter_context(output)
        if meeting is not None:
            meeting.begin()  # Nodes may share the folder, from which the hub has now moved an earlier run.
            meeting.is_needed = config.is_private
        record_data(session)
        if config.resume is not None:
            migrate_checkpoints(session)
        loop = "simulate:simulate" if config.simulate else "training:train"
        pkgutil.resolve_name(_ONE_SHOT_RUNS.get(config.algorithm, f"dance.gan.builtin.{loop}"))(session)
    if session.output is not None:
        return session.output.make_result()
    is_interrupted = stop.is_requested and session.rounds_done < config.rounds
    return Result(folder=config.folder, rounds=session.rounds_done, interrupted=is_interrupted)


def _describe_session(session: Session) -> None:
    config = session.config
    if node_device(config).type != "cpu":
        subject = "all nodes train" if session.meeting is None else f"node {session.node} trains"
        say(f"{subject} on {node_device(config)}")
    if session.node != HUB:
        return
    for line in describe_traces(config.node_links()):
        say(line)
    if session.data.real is None and not is_private(config):  # A private run has already said why.
        test_name = f"{config.data}/test" if os.path.isdir(config.data) else "test images"
        say(f"no {test_name} at the G-Node: images are drawn, score and FID are not measured")


@contextmanager
def _hide_engine_lines() -> Iterator[None]:
    """The run shows its own progress."""

    def is_shown(record: logging.LogRecord) -> bool:
        if is_diagnostic(record) or any(text in record.getMessage() for text in _LINES_FOR_SCRIPTS):
            return False
        return SILENT not in os.environ or record.levelno >= logging.ERROR

    _LOG.addFilter(is_shown)
    try:
        yield
    finally:
        _LOG.removeFilter(is_shown)


def _prepare(config: RunConfig, data: RunData) -> tuple[RunConfig, RunData]:
    """Describes the data, and returns both as the nodes take them. Raises ValueError if they do not fit."""
    config = adopt_num_classes(config, data)
    warnings = check_models(config, tuple(data.parts[0].shape[1:]))
    if os.environ.get("LOCAL_RANK", "0") == "0":  # once per machine
        for warning in warnings:
            _LOG.warning("warning: %s", warning)
    check_limits(config, data)
    if config.paints and config.algorithm not in ("gaussians", "moments"):
        min_images = min(len(part) for part in data.parts)
        if min_images < MIN_CLUSTER_IMAGES:
            raise ValueError(
                f"--model painter: a node has {min_images} images, and needs {MIN_CLUSTER_IMAGES}; use fewer "
                f"--d-nodes"
            )
        if not (config.has_hub and os.environ.get("RANK") == str(HUB)):
            resnet18()  # Only discriminators need it. It raises if its weights are unavailable.
    data = redact(config, data)
    for line in data.lines:
        say(line)
    return config, data


def _adopt_user_data(
    config: RunConfig, data: object, history: LabelHistory
) -> tuple[RunConfig, ImageData | Datasets | None]:
    """Reads the `data` argument of `run`. Returns a config whose `data` is its name, and the images."""
    with history.spell_as_before():
        user_data = read_user_data(config, data)
    if user_data is None:
        return config, None
    name = user_data.name if isinstance(user_data, ImageData) else "datasets"
    if config.is_private and name in list_dataset_names():  # Those count as public.
        name = f"own {name}"
    return dataclasses.replace(config, data=name), user_data


@contextmanager
def _register_models(config: RunConfig, models: Models) -> Iterator[RunConfig]:
    """Registers the caller's networks under names within the block, and yields a config with these names."""
    with (
        registered(models.generator, "generator") as generator_name,
        registered(models.discriminator, "discriminator") as discriminator_name,
    ):
        if generator_name:
            config = dataclasses.replace(config, generator=generator_name)
        if discriminator_name:
            config = dataclasses.replace(config, discriminator=discriminator_name)
        yield config


def _describe_images(config: RunConfig, data: RunData | None) -> Images | None:
    """Describes the images for `resolve`. Returns None if they are unknown, or too few to fit Gaussians."""
    shape = gaussians.shape_for(config, data)  # It is None unless every class has enough images.
    if shape is not None:
        return Images(shape)
    if data is not None and all(len(part) >= MIN_CLUSTER_IMAGES for part in data.parts):
        return Images(data.parts[0].shape[1:], fill_classes=False)
    return None


def _announce(resolution: Resolution) -> None:
    """Prints the reason for the algorithm and the warnings about settings, once per machine."""
    if os.environ.get("LOCAL_RANK", "0") != "0":
        return
    if resolution.reason:
        say(resolution.reason)
    for warning in resolution.warnings:
        _LOG.warning("warning: %s", warning)
