"""The last steps before the training loop: checks of the data against the config, and building the nodes."""

from __future__ import annotations

import logging
import os
from contextlib import nullcontext

from dance.base.threads import use_torch_threads
from dance.distributed.exchange import Exchange
from dance.errors import NonFiniteError, PeerError
from dance.gan.builtin.algorithms.base import build
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.model_specs import model_of
from dance.gan.builtin.config.process import say
from dance.gan.builtin.models.checks import check_models
from dance.gan.builtin.models.gaussians import MIN_CLUSTER_IMAGES
from dance.gan.builtin.nodes.node_data import RunData, adopt_num_classes
from dance.gan.builtin.output.commands import RUN
from dance.gan.builtin.output.following import OnEvaluation
from dance.gan.builtin.runner.privacy import check_limits, redact
from dance.gan.builtin.runner.rendezvous import Rendezvous, RestartError
from dance.gan.builtin.runner.resuming import Start
from dance.gan.builtin.runner.stopping import Stop
from dance.gan.builtin.runner.training import Result, Training
from dance.gan.common.pretrained import resnet18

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


def train_nodes(
    config: RunConfig,
    exchange: Exchange,
    data: RunData,
    stop: Stop,
    start: Start | None,
    session: str,
    on_evaluation: OnEvaluation | None,
    rendezvous: Rendezvous | None = None,
) -> Result:
    """Builds the nodes of this process and trains them.

    Args:
        config: The final settings.
        exchange: Delivers messages, and knows which nodes are in this process.
        data: The images.
        stop: Receives requests to stop, and carries the reason of a failure to the other nodes.
        start: The checkpoint to resume, or None.
        session: An id that all processes of this launch share.
        on_evaluation: Is called with the metrics of each evaluation.
        rendezvous: Tracks the members of a run that survives lost nodes.
    """
    data = redact(config, data)
    # Print first: building networks for unsuitable images may take long, or fail.
    for line in data.lines:
        say(line)
    try:
        with use_torch_threads(config.threads):
            algorithm = build(config, exchange, data.parts)
            startup_guard = nullcontext() if rendezvous is None else rendezvous.guard_startup()
            with startup_guard:
                training = Training(
                    config, data, algorithm, stop, start=start, session=session, rendezvous=rendezvous
                )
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
