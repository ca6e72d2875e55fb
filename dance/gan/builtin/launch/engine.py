"""`run` resolves the settings, reads the data, and starts the nodes.

There are three ways to run them. Under torchrun this process is one node (rank.py). In a simulation, or with
a single node, it holds all of them. Otherwise it launches a local process per node (processes.py). The id of
the session marks the claim on the run's folder, and its checkpoints.
"""

from __future__ import annotations

import dataclasses
import logging
import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from dance.bandwidth.link import describe_traces
from dance.base import slurm
from dance.base.files import lock_folder
from dance.data import ImageData
from dance.distributed.exchange import SimulatedExchange
from dance.errors import needed_by
from dance.gan.builtin.config import RunConfig, under_torchrun
from dance.gan.builtin.config.objects import parse_run_links
from dance.gan.builtin.config.process import say, silent
from dance.gan.builtin.config.simulation import parse_computing
from dance.gan.builtin.config.validation import check_names, is_custom_network, validate
from dance.gan.builtin.data.given_data import read_user_data
from dance.gan.builtin.data.label_history import NEW_RUN
from dance.gan.builtin.data.node_data import Folders, RunData, run_data
from dance.gan.builtin.launch.privacy import rename_private_data
from dance.gan.builtin.launch.processes import train_in_processes
from dance.gan.builtin.launch.rank import Rank
from dance.gan.builtin.launch.resolving import Images, Resolution, resolve
from dance.gan.builtin.launch.sharing import write_data_file, write_models_file
from dance.gan.builtin.launch.starting import fit_config_to_data, train_nodes
from dance.gan.builtin.models import Models
from dance.gan.builtin.models.custom import registered
from dance.gan.builtin.models.gaussians import MIN_CLUSTER_IMAGES
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.following import OnEvaluation
from dance.gan.builtin.output.trained import export_run
from dance.gan.builtin.session.agreement import make_session_id
from dance.gan.builtin.session.reports import Result
from dance.gan.builtin.session.resuming import Start
from dance.gan.builtin.session.session import Session
from dance.gan.builtin.session.stopping import Stop
from dance.gan.builtin.session.stored_labels import recall_labels
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.common.trained import PROGRAM
from dance.gan.one_shot import gaussians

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
    """Trains a generator and writes the run's folder (docs/train/runs.md).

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
        result = _train(config, data, models, on_evaluation, named=named, choose=choose, announce=True)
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
) -> Result:
    """Like `run`, but without exporting the generator, which takes seconds."""
    return _train(config, data, models, on_evaluation, named=named)


@plain_torch()
def _train(
    settings: RunConfig,
    data: Any,
    models: Models | None,
    on_evaluation: OnEvaluation | None,
    *,
    named: Collection[str],
    choose: bool = False,
    announce: bool = False,
) -> Result:
    """Implements `run` without the export. `announce` prints the choices and warnings about settings."""
    check_names(settings)
    if not settings.simulate:
        slurm.export_unless_sweep()
        if slurm.may_be_sweep():
            _LOG.warning("warning: %s", slurm.TASKS_TRAIN_APART)
    resolution = resolve(settings, named, choose=choose)  # This suffices to read the images.
    auto_resume = resolution.auto_resume
    config, user_data = _adopt_user_data(resolution.config, data)
    if models is None:
        models = Models()
    with _register_models(config, models) as config:
        is_rank = under_torchrun() and not config.simulate
        validate(config, world_size=not is_rank)  # Ranks check the world size together, later.

        images = None
        if choose and config.resume is None:
            # Choose again, knowing the images, before the folder is claimed: it is named after the algorithm.
            if not is_rank:
                images = run_data(config, user_data)
            resolution = resolve(settings, named, choose=True, images=_describe_images(config, images))
            config = dataclasses.replace(
                resolution.config,
                data=config.data,
                generator=config.generator,
                discriminator=config.discriminator,
            )
            if config.resume:  # That algorithm's folder has a run, whose settings decide how to read them.
                images = None
        if announce:
            _announce(resolution)

        if is_rank:
            with Stop(multiprocess=True) as stop:
                return Rank(config, user_data, on_evaluation, auto_resume, stop).train()
        session = make_session_id()
        with lock_folder(config.folder, session, say):
            if images is None:
                images = run_data(config, user_data, history=recall_labels(config))
            config = fit_config_to_data(config, images)
            if config.simulate or config.num_nodes == 1:
                return _train_in_this_process(config, images, session, on_evaluation)
            input_files = [write_data_file(images)]
            if is_custom_network(config.generator) or is_custom_network(config.discriminator):
                input_files.append(write_models_file(models))
            del images, user_data  # Free their memory: the processes map the file.
            return train_in_processes(config, input_files, session, on_evaluation)


def _adopt_user_data(config: RunConfig, data: object) -> tuple[RunConfig, ImageData | Folders | None]:
    """Reads the `data` argument of `run`. Returns a config whose `data` is its name, and the images."""
    history = NEW_RUN if data is None else recall_labels(config)
    with history.spell_as_before():
        user_data = read_user_data(config, data)
    if isinstance(user_data, ImageData):
        user_data = rename_private_data(config, user_data)
        config = dataclasses.replace(config, data=user_data.name)
    elif user_data is not None and user_data.from_datasets:
        config = dataclasses.replace(config, data="datasets")
    return config, user_data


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


def _train_in_this_process(
    config: RunConfig, data: RunData, session: str, on_evaluation: OnEvaluation | None
) -> Result:
    """Trains all nodes here, over simulated links."""
    compute_model = parse_computing(config.compute, config.stragglers, config.num_nodes, config.seed)
    compute_seconds = None if compute_model is None else compute_model.seconds
    links = parse_run_links(config.links, config.num_nodes)
    for line in describe_traces(links):
        say(line)
    exchange = SimulatedExchange(config.num_nodes, links, compute_seconds)
    start = None
    if config.resume is not None:
        start = Start(checkpoint.newest_readable(Path(config.resume)))
    with Stop() as stop:
        launch = Session(config=config, data=data, exchange=exchange, stop=stop, id=session, start=start)
        return train_nodes(launch, on_evaluation)
