"""The last steps before the training loop: checks of the data against the config, and building the nodes."""

from __future__ import annotations

import logging
import os
from contextlib import nullcontext
from dataclasses import replace

from dance.base.threads import use_torch_threads
from dance.errors import NonFiniteError, PeerError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.model_specs import model_of
from dance.gan.builtin.config.process import say
from dance.gan.builtin.data.node_data import RunData, adopt_num_classes
from dance.gan.builtin.launch.privacy import check_limits, redact
from dance.gan.builtin.models.checks import check_models
from dance.gan.builtin.models.gaussians import MIN_CLUSTER_IMAGES
from dance.gan.builtin.output.commands import RUN
from dance.gan.builtin.output.following import OnEvaluation
from dance.gan.builtin.runner.training import Training
from dance.gan.builtin.session.rendezvous import RestartError
from dance.gan.builtin.session.reports import Result
from dance.gan.builtin.session.session import Session
from dance.gan.common.pretrained import resnet18
from dance.gan.one_shot.runs import OneShotRun

_LOG = logging.getLogger("dance.gan")


def fit_config_to_data(config: RunConfig, data: RunData) -> RunConfig:
    """Returns the config with its data's classes. Raises ValueError if data and networks do not fit."""
    config = adopt_num_classes(config, data)
    channels, height, width = data.parts[0].shape[1:]
    warnings = check_models(config, (channels, height, width))
    if RUN not in os.environ and os.environ.get("LOCAL_RANK", "0") == "0":  # once per machine
        for warning in warnings:
            _LOG.warning("warning: %s", warning)
    check_limits(config, data)
    if model_of(config).sketches and "model" not in config.spec.ignores:
        _check_painter(config, data)
    return config


def _check_painter(config: RunConfig, data: RunData) -> None:
    """Checks that `--model painter` has enough images per node, and its pretrained network."""
    min_images = min(len(part) for part in data.parts)
    if min_images < MIN_CLUSTER_IMAGES:
        raise ValueError(
            f"--model painter: a node has {min_images} images, and needs {MIN_CLUSTER_IMAGES}; use fewer "
            f"--d-nodes"
        )
    num_g_nodes = config.num_nodes - config.d_nodes
    is_g_node = "RANK" in os.environ and int(os.environ["RANK"]) < num_g_nodes
    if not is_g_node:
        resnet18()  # Only discriminators need it. It raises if its weights are unavailable.


def train_nodes(session: Session, on_evaluation: OnEvaluation | None) -> Result:
    """Builds the nodes of this process and trains them."""
    config = session.config
    stop = session.stop
    session = replace(session, data=redact(config, session.data))
    # Print first: building networks for unsuitable images may take long, or fail.
    for line in session.data.lines:
        say(line)
    try:
        with use_torch_threads(config.threads):
            startup_guard = (
                nullcontext() if session.rendezvous is None else session.rendezvous.guard_startup()
            )
            with startup_guard:
                training = OneShotRun(session) if config.spec.is_one_shot else Training(session)
            return training.train(on_evaluation)
    except NonFiniteError as error:
        stop.publish_failure(str(error))
        raise
    except PeerError as error:
        if not isinstance(error, RestartError):
            divergence = stop.read_failure()
            if divergence is not None:  # A peer has ended because its training diverged.
                raise NonFiniteError(divergence) from error
        if stop.is_requested_anywhere:  # A peer has obeyed a stop before its first round.
            raise KeyboardInterrupt from None
        raise
