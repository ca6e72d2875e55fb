"""`dance train --invitation`: the hub's settings reach the other parties as data, through an allow-list.

The run plan holds the `INVITED_SETTINGS` and, in `ranks`, the site of each node. A `Job` checks the plan,
and gives the command line of its machine's nodes. G-Nodes run at the hub.

This module must not import torch: the command first sets variables that torch reads on import.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from dance.base.files import write_atomic
from dance.base.read_text import read_json
from dance.errors import DanceError
from dance.gan.builtin.config import AUTO, RunConfig
from dance.gan.builtin.config.named_settings import list_given, list_settings
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.launch.hub_settings import INVITED_SETTINGS, follow_hub
from dance.gan.builtin.output.files import SITES
from dance.gan.common.ranks import MAX_RESTARTS
from dance.gan.common.settings import refusal
from dance.sites.invitation import HUB, Invitation
from dance.sites.plan import Job, Plan
from dance.sites.tunnel import say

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
        from dance.gan.builtin.launch.resolving import resolve  # it needs torch

        named = set(named) - {"d_nodes"}
        has_images = "data" in named and _has_training_images(Path(config.data))
        num_d_nodes = len(invitation.keys) - 1 + has_images  # One key is the hub's.
        data = config.data if "data" in named else "sites"  # That folder does not exist.
        new_run = replace(config, d_nodes=num_d_nodes, partition="folders", data=data, resume=None)
        resolution = resolve(new_run, named, choose=True)
        folder = resolution.config.folder if config.resume in (None, AUTO) else Path(str(config.resume))
        if config.resume is not None and (folder / SITES).is_file():
            out = str(folder) if config.resume == AUTO else config.out
            earlier_run = resolve(replace(config, d_nodes=RunConfig.d_nodes, out=out), named)
            if earlier_run.config.resume is not None:  # `--resume auto` may find no checkpoint.
                resolution = earlier_run
                self.resumes = True
                self.earlier = read_json(folder / SITES)
        elif config.resume not in (None, AUTO):
            raise refusal("resume", f"{folder} has no {SITES}; give the folder of a run with invitations")
        self._config = config = replace(resolution.config, out=str(resolution.config.folder))
        validate(config)
        self._earlier_names: set[str] | None = None
        self._num_hub_ranks = self.earlier.count(HUB) or config.has_hub + has_images
        if config.algorithm == "standalone":
            raise refusal("algorithm", f"{config.algorithm} trains on one machine")
        if self._num_hub_ranks == 0:
            raise refusal("algorithm", f"{config.algorithm} has no hub, so node 0 needs --data")
        self.grows = config.is_resizable
        self.restarts = 0 if config.is_private else MAX_RESTARTS
        if resolution.reason:
            say(resolution.reason)

    def num_ranks(self, name: str, invited: int) -> int:
        """Returns the number of nodes at the site `name`, whatever its invitation allows."""
        return self._num_hub_ranks if name == HUB else 1

    def settings(self, ranks: Sequence[str]) -> Mapping[str, Mapping[str, Any]]:
        """Returns the settings that are sent to all sites."""
        settings = list_settings(self._make_config(ranks))
        return {"train": {name: value for name, value in settings.items() if name in INVITED_SETTINGS}}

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
        return replace(self._config, d_nodes=len(ranks) - self._config.has_hub)


class SiteJob(Job):
    """Runs one node with the hub's settings, unless they contradict those that the site's owner has given."""

    def __init__(self, config: RunConfig, named: Collection[str]) -> None:
        if "data" not in named:
            raise refusal("data", "a site needs the folder of its images, for example --data photos")
        self._config = replace(config, partition="folders")
        self._explicit = list_given(config, named)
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
        config = follow_hub(self._config, self._explicit, plan.read_settings("train", INVITED_SETTINGS))
        return replace(config, resume=config.resume or (AUTO if plan.resumes else None))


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
