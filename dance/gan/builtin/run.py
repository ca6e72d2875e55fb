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
from dance.gan.builtin.config import HUB, RunConfig, under_torchrun
from dance.gan.builtin.config.named_settings import Settings, apply_settings, list_given
from dance.gan.builtin.config.validation import check_names, check_world_size, validate
from dance.gan.builtin.data.folders import Datasets, Gather, gather_alone
from dance.gan.builtin.data.label_history import LabelHistory
from dance.gan.builtin.data.node_data import (
    FOLDERS,
    RunData,
    adopt_num_classes,
    is_private,
    read_files,
    run_data,
)
from dance.gan.builtin.data.reading import read_user_data
from dance.gan.builtin.launch.agreement import check_data, follow_plan
from dance.gan.builtin.launch.hub_settings import list_shared_settings
from dance.gan.builtin.launch.privacy import check_budget, check_unprotected, redact
from dance.gan.builtin.launch.processes import map_data_file, train_in_processes, write_data_file
from dance.gan.builtin.launch.resolving import Resolution, describe_for_choice, resolve
from dance.gan.builtin.launch.resuming import find_run_id, migrate_checkpoints
from dance.gan.builtin.launch.stored_data import recall_labels, record_data
from dance.gan.builtin.meeting import Plan, RunMeeting
from dance.gan.builtin.models import Models
from dance.gan.builtin.models.checks import check_models
from dance.gan.builtin.models.custom import registered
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

# The function that takes a `Session`, by algorithm; the others are adversarial.
_ONE_SHOT_RUNS = {
    "experts": "dance.gan.one_shot.experts.method:train",
    "gaussians": "dance.gan.one_shot.gaussians:train",
    "moments": "dance.gan.one_shot.private.method:train",
}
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
        result = train(
            config, data=data, models=models, on_evaluation=on_evaluation, named=named, choose=choose
        )
        # A stopped run exports only to replace an earlier export, which would be older than its pictures.
        should_export = not result.interrupted or (result.folder / PROGRAM).exists()
        if result.summary and should_export:  # Only node 0 has a summary.
            export_run(result.folder, models)
    return result


@plain_torch()
def train(
    config: RunConfig,
    *,
    data: Any = None,
    models: Models | None = None,
    on_evaluation: OnEvaluation | None = None,
    named: Collection[str] = (),
    choose: bool = False,
    is_preloaded: bool = False,
) -> Result:
    """Like `run`, but without exporting the generator. ``is_preloaded`` is as for `launch_ranks`."""
    check_names(config)
    if not config.simulate:
        slurm.export_unless_sweep()
        if slurm.may_be_sweep():
            _LOG.warning("warning: %s", slurm.TASKS_TRAIN_APART)
    models = models or Models()
    with _register_models(models) as networks:
        call = _Call(config, data, models, networks, on_evaluation, named, choose)
        if under_torchrun() and not config.simulate and int(os.environ["WORLD_SIZE"]) > 1:
            return _train_rank(call)
        return _train_locally(call, is_preloaded=is_preloaded)


@dataclasses.dataclass(frozen=True)
class _Call:
    """The arguments of `run`, and the settings that name its `models`."""

    settings: RunConfig
    data: Any
    models: Models
    networks: Settings
    on_evaluation: OnEvaluation | None
    named: Collection[str]
    choose: bool


def _train_locally(call: _Call, *, is_preloaded: bool) -> Result:
    resolution = resolve(call.settings, call.named, choose=call.choose)  # This suffices to read the images.
    config = apply_settings(resolution.config, call.networks)
    _check_settings(config)
    history = recall_labels(config, find_run_id(config))
    config, user_data = _adopt_user_data(config, call.data, history)
    data = _read_data(config, user_data, history)
    if call.choose and config.resume is None:
        # Choose again, knowing the images, before the folder is claimed: it is named after the algorithm.
        resolution = resolve(call.settings, call.named, choose=True, images=describe_for_choice(config, data))
        config = apply_settings(resolution.config, {**call.networks, "data": config.data})
        if config.resume is not None:  # The saved settings decide how to read the images.
            data = _read_data(config, user_data, recall_labels(config, find_run_id(config)))
    _announce(resolution)
    lock_id = os.urandom(7).hex()
    with lock_folder(config.folder, lock_id, say), ExitStack() as stack:
        run_id = find_run_id(config)
        config, data = _prepare(config, data)
        if config.simulate or config.num_nodes == 1:
            return _train_nodes(config, data, run_id, stack.enter_context(Stop()), call.on_evaluation)
        file = stack.enter_context(write_data_file(config, data))
        del data, user_data  # Free their memory: the processes map the file.
        work = partial(_train_launched_node, config, call.models, run_id)
        return train_in_processes(config, work, file, lock_id, call.on_evaluation, is_preloaded=is_preloaded)


@plain_torch()
def _train_launched_node(config: RunConfig, models: Models, run_id: str, data_descriptor: int) -> None:
    """The launcher has checked everything. The lock lasts while any of its processes does."""
    is_interrupted = False
    with Stop(multiprocess=True) as stop, RunMeeting(stop, config.timeout) as meeting:
        meeting.agree(Plan(run_id, config.resume is not None, {}))
        with lock_folder(config.folder, os.environ[RUN]), _register_models(models) as networks:
            config = apply_settings(config, networks)
            data = map_data_file(config, data_descriptor)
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
    validate(config)
    proposal = Plan(find_run_id(config), config.resume is not None, list_shared_settings(config))
    with Stop(multiprocess=True) as stop, RunMeeting(stop, config.timeout) as meeting:
        plan = meeting.agree(proposal)
        if not is_hub:
            config = settings if plan.resumes else dataclasses.replace(config, resume=settings.resume)
        config = apply_settings(config, call.networks)  # The plan of a resume has their names.
        config = follow_plan(config, list_given(settings, call.named), plan, meeting.node)
        config = apply_settings(config, call.networks)
        if not plan.resumes:
            _announce(resolution)
        _check_settings(config)
        history = recall_labels(config, plan.run_id, meeting.gather)
        config, user_data = _adopt_user_data(config, call.data, history)
        with lock_folder(config.folder, plan.launch_id, say):
            data = _read_data(config, user_data, history, meeting.gather)
            if data.real is not None and config.partition != FOLDERS:
                check_data(data.real, meeting.gather, private=is_private(config))
            config, data = _prepare(config, data)
            return _train_nodes(config, data, plan.run_id, stop, call.on_evaluation, meeting)
    return Result(folder=config.folder, rounds=config.rounds, interrupted=False)  # It has ended already.


def _train_nodes(
    config: RunConfig,
    data: RunData,
    run_id: str,
    stop: Stop,
    on_evaluation: OnEvaluation | None,
    meeting: RunMeeting | None = None,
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
    """The run shows its own progress, and does what the engine advises the author of a script."""

    def is_shown(record: logging.LogRecord) -> bool:
        if hasattr(record, "is_progress") or hasattr(record, "is_for_scripts"):
            return False
        return SILENT not in os.environ or record.levelno >= logging.ERROR

    _LOG.addFilter(is_shown)
    try:
        yield
    finally:
        _LOG.removeFilter(is_shown)


def _check_settings(config: RunConfig) -> None:
    validate(config)
    check_world_size(config)


def _read_data(
    config: RunConfig,
    user_data: ImageData | Datasets | None,
    history: LabelHistory,
    gather: Gather = gather_alone,
) -> RunData:
    images = read_files(config, history) if user_data is None else user_data
    check_unprotected(config, images)
    return run_data(config, images, gather, shares_classes=user_data is not None)


def _prepare(config: RunConfig, data: RunData) -> tuple[RunConfig, RunData]:
    """Describes the data, and returns both as the nodes take them. Raises ValueError if they do not fit."""
    config = adopt_num_classes(config, data)
    warnings = check_models(config, tuple(data.parts[0].shape[1:]))
    if os.environ.get("LOCAL_RANK", "0") == "0":  # once per machine
        for warning in warnings:
            _LOG.warning("warning: %s", warning)
    check_budget(config, data)
    has_discriminator = not (config.has_hub and os.environ.get("RANK") == str(HUB))
    if config.paints and config.algorithm not in ("gaussians", "moments") and has_discriminator:
        resnet18()  # It raises if its weights are unavailable.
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
def _register_models(models: Models) -> Iterator[Settings]:
    """Registers the caller's networks within the block, and yields the settings that name them."""
    with (
        registered(models.generator, "generator") as generator,
        registered(models.discriminator, "discriminator") as discriminator,
    ):
        names = {"generator": generator, "discriminator": discriminator}
        yield {role: name for role, name in names.items() if name}


def _announce(resolution: Resolution) -> None:
    """Prints the reason for the algorithm and the warnings about settings, once per machine."""
    if os.environ.get("LOCAL_RANK", "0") != "0":
        return
    if resolution.reason:
        say(resolution.reason)
    for warning in resolution.warnings:
        _LOG.warning("warning: %s", warning)
