"""The settings of a private run, which `--epsilon` selects, and the statement of its privacy guarantee.

"moments" is the only algorithm that adds noise.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from numbers import Real
from typing import Any

from dance.data.common.images import format_shape
from dance.gan.builtin.config import RunConfig, under_torchrun
from dance.gan.builtin.data.node_data import is_one_node, is_private
from dance.gan.common.settings import refusal
from dance.gan.one_shot.private.budget import LEAST_EPSILON
from dance.gan.one_shot.private.stages import PrivacyParams

EPSILON = 1.0  # where none is given
MOST_DELTA = 1e-3


def apply_implied_settings(config: RunConfig) -> RunConfig:
    """Returns the config with the settings that its algorithm implies, such as those of a private run.

    Raises ValueError for an algorithm that adds no noise, and for settings that are not private.
    """
    if config.epsilon is None and config.algorithm != "moments":
        for name in ("secure_sums", "public_test"):
            if getattr(config, name):
                raise refusal(name, "it is for private runs; add --epsilon 1, or drop it")
        return replace(config, rounds=1) if config.algorithm == "gaussians" else config
    if config.algorithm != RunConfig().algorithm:
        check_private(config)
    config = _check_private_settings(config)
    config = replace(config, algorithm="moments", conditional=True, rounds=1)
    node_count_is_fixed = under_torchrun() or config.resume is not None or config.secure_sums
    # Private images without a folder per node are never split, so further nodes would have none.
    if is_one_node(config) and not node_count_is_fixed:
        return replace(config, d_nodes=1)
    return config


def _check_private_settings(config: RunConfig) -> RunConfig:
    """Returns the config with epsilon and delta as floats. Raises ValueError if it cannot run privately."""
    epsilon = EPSILON if config.epsilon is None else config.epsilon
    if not isinstance(epsilon, Real) or not LEAST_EPSILON <= float(epsilon) < math.inf:
        text = f"expected a positive number of at least {LEAST_EPSILON}, for example 1, got {epsilon!r}"
        raise refusal("epsilon", text)
    config = replace(config, epsilon=float(epsilon), delta=checked_delta(config.delta))
    if config.codec is not None:
        raise refusal("codec", f"{config.codec} has no effect on noisy sums, which are packed; drop it")
    if config.secure_sums and config.d_nodes < 3:
        text = f"with {config.d_nodes} nodes each can subtract its own part; use 3 or more, or drop it"
        raise refusal("secure_sums", text)
    return config


def checked_delta(delta: object) -> float:
    """Returns delta as a float. Raises ValueError unless it is in (0, MOST_DELTA]."""
    if not isinstance(delta, Real) or not 0 < float(delta) <= MOST_DELTA:
        text = f"{delta!r} must be above 0 and at most {MOST_DELTA}: well below 1 / images of a node"
        raise refusal("delta", text)
    return float(delta)


def params_of(config: RunConfig, image_shape: Sequence[int]) -> PrivacyParams:
    """Returns the privacy parameters of a config from `apply_implied_settings` whose `num_classes` is set."""
    assert config.epsilon is not None
    secure = config.d_nodes if config.secure_sums else 0
    return PrivacyParams(tuple(image_shape), config.num_classes, config.epsilon, config.delta, secure)


def check_private(config: RunConfig) -> None:
    """Raises ValueError if the config promises privacy with an algorithm that adds no noise.

    `apply_implied_settings` treats the default algorithm as unset; only `resolve` knows whether the user
    named it.
    """
    if config.epsilon is not None and config.algorithm != "moments":
        text = f"{config.algorithm} adds no noise to its messages; drop it, or use --algorithm moments"
        raise refusal("epsilon", text)


def describe_guarantee(config: RunConfig) -> dict[str, Any]:
    """Returns the privacy entries of metrics.jsonl and summary.json."""
    params = params_of(config, ())
    factor = math.exp(min(params.epsilon, 700.0))  # a much larger exponent would overflow
    assumptions = [
        "no two nodes hold the same image",
        "the machines that hold the images are trusted",
        "no other run has used the images, not even one that broke off; several add up",
        "image size, channels, the list of classes, timing and errors are public",
    ]
    if not is_private(config):
        assumptions.append(f"{config.data} is public: it is split, evaluated on and shown without protection")
    elif config.public_test:
        assumptions.append("the images evaluated on were marked as public: the results reveal them")
    if params.secure:
        assumptions += [
            "neither the hub nor the network has replaced a key: all nodes printed the same key_fingerprint",
            "at most a third of the nodes reveal their keys or noise",
            f"if one of these two fails, a node's own noise gives epsilon {params.node_epsilon:.3g}",
        ]
    return {
        "epsilon": params.epsilon,
        "delta": params.delta,
        "privacy": (
            f"Under privacy_assumes the nodes' messages are ({params.epsilon:g}, {params.delta:g})-"
            "differentially private for each image and its label: if one is added or removed, the "
            f"probability of any outcome grows at most {factor:.3g}-fold, plus {params.delta:g}."
        ),
        "privacy_assumes": assumptions,
    }


def describe_unprotected(shape: tuple[int, ...], classes: int) -> str:
    """Returns a line that names the information which leaves a node without noise."""
    return (
        f"not covered by epsilon: the shape ({format_shape(shape)}) and the list of {classes} classes; one "
        "image can decide them, unless --image-size, --image-channels and class folders or --num-classes do"
    )
