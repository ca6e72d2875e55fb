"""`dance train --invitation`: the hub's settings reach the other parties as data, through an allow-list.

The run plan holds the settings and, in `ranks`, the name of the site that runs each node. A `Job` checks the
plan and gives the command line of its machine's nodes. G-Nodes run at the hub.

This module must not import torch: the command first sets variables that torch reads on import.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dance.base.files import write_atomic
from dance.base.read_text import read_json
from dance.errors import DanceError
from dance.gan.builtin.config import AUTO, MODELS, RunConfig
from dance.gan.builtin.config.named_settings import (
    flatten_settings,
    parse_setting,
    set_by_name,
    setting_types,
    to_plain_json,
)
from dance.gan.builtin.config.settings import PAINTER
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.output.report import SITES
from dance.gan.common.ranks import MAX_RESTARTS
from dance.gan.common.settings import check_accepted, refusal
from dance.sites.invitation import HUB, Invitation
from dance.sites.plan import FIT_SETTINGS, Job, Plan
from dance.sites.tunnel import say

if TYPE_CHECKING:
    from dance.gan.builtin.launch.resolving import Resolution

# Settings, and groups of them, that a site takes from the hub. None of them is a path.
SHARED = (
    "algorithm", "d_nodes", "g_nodes", "rounds", "seed", "megabytes", "outlier", "checkpoint_every",
    "image_size", "image_fit", "image_channels", "image_range", "augment", "mirror",
    "conditional", "num_classes", "label_shares", "epsilon", "delta", "secure_sums",
    "model", "generator", "discriminator", "d_norm", "latent", "g_widths", "d_widths", "channels",
    "attention", "grow_rounds", "mixture", "mixture_weight", "batch_size", "local_steps",
    "d_optimizer", "g_optimizer", "d_learning_rate", "g_learning_rate", "d_decay_rounds", "g_decay_rounds",
    "beta1", "beta2", "loss", "gradient_penalty", "r1", "r1_every", "ema",
    "codec", "codecs", "round_ms", "virtual_seconds", "extra_steps", "sectors",
    "evaluate_every", "evaluate_at", "evaluate_images", "evaluate_accuracy",
    "layout", "topology", "acgan", "mdgan", "flgan", "gossipgan", "experts",
)  # fmt: skip
_PRIVACY_LIMITS = ("epsilon", "delta")  # for which a site accepts a lower value than its own
_DEFAULT_EPSILON = 1.0
_NETWORK_SETTINGS = ("model", "generator", "discriminator")  # which may name a function to import
_CONVERSION_SETTINGS = ("image_size", "image_channels")  # in which a site may differ from the hub
_TRAIN_FOLDER_NAME = re.compile(r"(?<![a-z])(?:train|training|trn)(?![a-z])", re.IGNORECASE)


def make_job(config: RunConfig, named: Collection[str], invitation: Invitation) -> Job:
    """Returns the job of the hub or of a site. Raises ValueError for flags that do not suit invitations."""
    if config.simulate:
        raise refusal("simulate", "a simulated run has no sites; drop it, or --invitation")
    if "partition" in named and config.partition != "folders":
        raise refusal("partition", "each site trains on its own images; drop it")
    if "d_nodes" in named and invitation.is_hub:
        say("warning: --d-nodes has no effect at the hub: each invited site is one node")
    if "data" in named and not Path(config.data).is_dir():
        raise refusal("data", f"expected the folder of this site's images, got {config.data}")
    return HubJob(config, named, invitation) if invitation.is_hub else SiteJob(config, named)


class HubJob(Job):
    """Decides the settings. It runs node 0, and a node that trains if its ``data`` has images."""

    def __init__(self, config: RunConfig, named: Collection[str], invitation: Invitation) -> None:

        named = set(named) - {"d_nodes"}
        has_images = "data" in named and _has_training_images(Path(config.data))
        hub_d_nodes = 1 if has_images else 0
        num_sites = len(invitation.keys) - 1  # One key is the hub's.
        resolution = _resolve_new_run(config, named, num_sites + hub_d_nodes)
        if config.resume is not None:
            resolution = self._try_to_resume(config, named, resolution)
        config = replace(resolution.config, out=str(resolution.config.folder))
        validate(config)
        self._config = config
        self._earlier_names: set[str] | None = None
        self._num_g_nodes = config.num_nodes - config.d_nodes
        if HUB in self.earlier:
            self._num_hub_ranks = self.earlier.count(HUB)
        else:
            self._num_hub_ranks = self._num_g_nodes + hub_d_nodes
        if config.algorithm == "standalone":
            raise refusal("algorithm", f"{config.algorithm} trains on one machine")
        if self._num_hub_ranks == 0:
            raise refusal("algorithm", f"{config.algorithm} has no hub, so node 0 needs --data")
        self.grows = config.is_resizable
        self.restarts = 0 if config.is_private else MAX_RESTARTS
        if resolution.reason:
            say(resolution.reason)

    def _try_to_resume(self, config: RunConfig, named: Collection[str], new_run: Resolution) -> Resolution:
        """Returns the settings of the run to resume, or `new_run` if `--resume auto` finds none.

        If the run resumes, `self.earlier` becomes the site of each of its nodes.
        """
        from dance.gan.builtin.launch.resolving import resolve

        if config.resume == AUTO:
            folder = new_run.config.folder
            config = replace(config, out=str(folder))
        else:
            assert config.resume is not None
            folder = Path(config.resume)
        sites_file = folder / SITES
        if not sites_file.is_file():
            if config.resume == AUTO:
                return new_run
            raise refusal("resume", f"{folder} has no {SITES}; give the folder of a run with invitations")
        site_by_node = read_json(sites_file)
        # Resolve as rank 0 would, with the nodes of that run.
        os.environ.update(RANK="0", WORLD_SIZE=str(len(site_by_node)))
        try:
            resolution = resolve(replace(config, d_nodes=RunConfig().d_nodes), named, choose=True)
        finally:
            del os.environ["RANK"]
            del os.environ["WORLD_SIZE"]
        if resolution.config.resume is None:
            return new_run
        self.earlier = site_by_node
        self.resumes = True
        return resolution

    def num_ranks(self, name: str, invited: int) -> int:
        """Returns the number of nodes at the site `name`, whatever its invitation allows."""
        return self._num_hub_ranks if name == HUB else 1

    def settings(self, ranks: Sequence[str]) -> Mapping[str, Any]:
        """Returns the settings that are sent to all sites."""
        settings = flatten_settings(to_plain_json(self._make_config(ranks)))
        return {name: value for name, value in settings.items() if _is_shared(name)}

    def check(self, plan: Plan) -> None:
        """Accepts every plan: the hub has made it."""

    def begin(self, plan: Plan, folder: Path) -> Sequence[str]:
        """Records the site of each node in the run's folder, and returns the command line of the nodes."""
        config = self._make_config(plan.ranks)
        config.folder.mkdir(parents=True, exist_ok=True)
        sites_json = json.dumps(plan.ranks, ensure_ascii=False) + "\n"
        write_atomic(config.folder / SITES, sites_json.encode())
        # When a site joins, all nodes start again. A run that has begun has a folder among the checkpoints.
        saved_names = {path.name for path in config.folder.glob("checkpoints/*")}
        if self._earlier_names is None:
            self._earlier_names = saved_names
        elif saved_names - self._earlier_names:
            config = replace(config, resume=AUTO)
        return _prepare_command(config, folder)

    def _make_config(self, ranks: Sequence[str]) -> RunConfig:
        """Returns the config for a run with so many nodes."""
        return replace(self._config, d_nodes=len(ranks) - self._num_g_nodes)


class SiteJob(Job):
    """Runs one node with the hub's settings, unless they contradict those that the site's owner has given."""

    def __init__(self, config: RunConfig, named: Collection[str]) -> None:
        if "data" not in named:
            raise refusal("data", "a site needs the folder of its images, for example --data photos")
        self._config = config
        self._named = named
        self._has_spent_epsilon = False

    def num_ranks(self, name: str, invited: int) -> int:
        return 1

    def check(self, plan: Plan) -> None:
        """Raises an error if the site rejects the hub's settings, or has already trained in a private run."""
        self.config_for(plan)
        if self._has_spent_epsilon:
            raise DanceError("the hub has begun another run, which spends more epsilon; start again")

    def begin(self, plan: Plan, folder: Path) -> Sequence[str]:
        """Returns the command line of the node. A private run is not restarted, as that would spend more."""
        config = self.config_for(plan)
        self._has_spent_epsilon = config.is_private
        self.restarts = 0 if self._has_spent_epsilon else MAX_RESTARTS
        return _prepare_command(config, folder)

    def config_for(self, plan: Plan) -> RunConfig:
        """Returns the settings of this site's node. Raises ValueError if it rejects one of the hub's."""
        if not plan.settings or FIT_SETTINGS in plan.settings:
            raise ValueError(plan.describe_command())
        config_json = to_plain_json(self._config)
        site_settings = flatten_settings(config_json)
        for name, json_value in plan.settings.items():
            if not _is_shared(name) or name not in setting_types():
                raise ValueError(f"the hub has sent {name!r}, which sites refuse; compare the versions")
            value = parse_setting(name, json_value, "the hub's settings")
            if name in self._named and name in _CONVERSION_SETTINGS:
                continue
            self._check_setting(name, value, site_settings.get(name))
            set_by_name(config_json, name, value)
        self._check_codecs(plan)
        resume = self._config.resume
        if not resume:
            resume = AUTO if plan.resumes else None
        config = RunConfig.from_json({**config_json, "partition": "folders", "resume": resume})
        self._check_privacy(config)
        return config

    def _check_setting(self, name: str, hub_value: object, site_value: object) -> None:
        """Rejects a value that contradicts a flag of the site's owner, or that would import unknown code."""
        if name in self._named and name not in _PRIVACY_LIMITS:
            check_accepted(name, hub_value, site_value)
        if name in _NETWORK_SETTINGS and hub_value not in (None, *MODELS, PAINTER, site_value):
            raise refusal(
                name, f"the hub's run uses the code {hub_value}; if you have it and trust it, add this flag"
            )

    def _check_codecs(self, plan: Plan) -> None:
        """Rejects a plan that does not use the codecs that the site's owner has asked for."""
        for kind, site_codec in self._config.codecs.items():
            hub_codec = plan.settings.get(f"codecs.{kind}", "the default")
            if hub_codec != site_codec:
                raise refusal(
                    "codecs",
                    f"the hub's run has {hub_codec} for {kind}, not {site_codec}; drop it to accept that",
                )

    def _check_privacy(self, config: RunConfig) -> None:
        """Rejects a run whose differential privacy is weaker than the site's owner has asked for."""
        site_config = self._config
        wants_privacy = (
            site_config.epsilon is not None
            or site_config.is_private
            or "delta" in self._named
            or "secure_sums" in self._named
        )
        if not wants_privacy:
            return
        if not config.is_private or config.epsilon is None:
            raise refusal("epsilon", f"the hub's run, {config.algorithm}, adds no noise; nothing was sent")
        max_epsilon = _DEFAULT_EPSILON if site_config.epsilon is None else site_config.epsilon
        _check_limit("epsilon", config.epsilon, max_epsilon)
        _check_limit("delta", config.delta, site_config.delta)
        if config.secure_sums and not site_config.secure_sums:
            raise refusal(
                "secure_sums",
                "the hub's run relies on the noise of the other sites; add this flag to accept that",
            )


def _check_limit(name: str, value: float, limit: float) -> None:
    if not value <= limit:  # This also rejects NaN.
        raise refusal(name, f"the hub's run has {value:g}, above {limit:g}; nothing was sent")


def _is_shared(name: str) -> bool:
    """Returns whether the allow-list has a setting, or the group of a dotted one."""
    group, _, _ = name.partition(".")
    return group in SHARED


def _resolve_new_run(config: RunConfig, named: Collection[str], d_nodes: int) -> Resolution:
    """Chooses the algorithm and the defaults of a run in which each D-Node has its own folder."""
    from dance.gan.builtin.launch.resolving import resolve

    config = replace(config, d_nodes=d_nodes, partition="folders", resume=None)
    if "data" not in named:  # Without images of its own the hub names a folder that does not exist.
        config = replace(config, data="sites")
    return resolve(config, named, choose=True)


def _has_training_images(root: Path) -> bool:
    """Returns whether the hub's folder holds more than test images and copies of the sites' folders."""
    from dance.data.surveys import find_test_folder

    test_path = find_test_folder(root)
    visible_paths = set(root.glob("[!.]*"))
    other_paths = sorted(visible_paths - {test_path, *root.glob("node-*")})
    if not other_paths:
        return False
    if test_path is not None:
        has_train_folder = any(path.is_dir() and _TRAIN_FOLDER_NAME.search(path.name) for path in other_paths)
        if not has_train_folder:
            raise refusal(
                "data",
                f"{other_paths[0]} is beside the test images in {test_path}; move the images that the hub "
                f"trains on into {root / 'train'}, and other files elsewhere",
            )
    return True


def _prepare_command(config: RunConfig, folder: Path) -> list[str]:
    """Writes the config into a temporary folder, and returns Python's arguments for training with it."""
    file = folder / "settings.json"
    file.write_text(json.dumps(config.to_json()))
    return ["-m", "dance", "train", "--config", str(file)]
