"""`dance train --invitation`: the hub's run, and the conditions of a site. Each site is one D-Node.

This module must not import torch: the command first sets variables that torch reads on import.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from dance.base.files import write_file
from dance.base.read_text import read_json
from dance.errors import DanceError
from dance.gan.builtin.config import AUTO, RunConfig
from dance.gan.builtin.config.named_settings import list_given, list_settings
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.launch.hub_settings import INVITED_SETTINGS, follow_hub
from dance.gan.builtin.output.files import SITES
from dance.gan.common.invited import Party
from dance.gan.common.ranks import MAX_RESTARTS, Work
from dance.gan.common.settings import refusal
from dance.sites.invitation import HUB
from dance.sites.plan import Plan
from dance.sites.tunnel import say

_TRAIN_FOLDER_NAME = re.compile(r"(?<![a-z])(?:train|training|trn)(?![a-z])", re.IGNORECASE)


class TrainParty(Party[RunConfig]):
    """The hub runs node 0, and a D-Node if its ``data`` has images.

    Args:
        path: The invitation.
        config: The settings as they were given.
        named: Their names, as for `run`.
        train_node: The work of a rank, which takes its config and the names of all settings.

    Raises:
        ValueError: A flag does not suit invitations.
    """

    program = "train"
    hub_settings = INVITED_SETTINGS

    def __init__(
        self,
        path: Path,
        config: RunConfig,
        named: Collection[str],
        train_node: Callable[[RunConfig, Collection[str]], None],
    ) -> None:
        super().__init__(path)
        if config.simulate:
            raise refusal("simulate", "a simulated run has no sites; drop it, or --invitation")
        if "partition" in named and config.partition != "folders":
            raise refusal("partition", "each site trains on its own images; drop it")
        if "data" in named and not Path(config.data).is_dir():
            raise refusal("data", f"expected the folder of this site's images, got {config.data}")
        if "data" not in named and not self.invitation.is_hub:
            raise refusal("data", "a site needs the folder of its images, for example --data photos")
        self._train_node = train_node
        self._explicit = list_given(config, named)
        self._has_spent_epsilon = False
        self._earlier_checkpoints: set[Path] | None = None
        self._config = replace(config, partition="folders")
        if self.invitation.is_hub:
            self._decide_run(config, named)

    def _decide_run(self, config: RunConfig, named: Collection[str]) -> None:
        from dance.gan.builtin.launch.resolving import resolve  # it needs torch

        if "d_nodes" in named:
            say("warning: --d-nodes has no effect at the hub: each invited site is one node")
        named = set(named) - {"d_nodes"}
        has_images = "data" in named and _has_training_images(Path(config.data))
        num_d_nodes = len(self.invitation.keys) - 1 + has_images  # One key is the hub's.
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
        self.num_hub_ranks = self.earlier.count(HUB) or config.has_hub + has_images
        if config.algorithm == "standalone":
            raise refusal("algorithm", f"{config.algorithm} trains on one machine")
        if self.num_hub_ranks == 0:
            raise refusal("algorithm", f"{config.algorithm} has no hub, so node 0 needs --data")
        self.grows = config.is_resizable
        if resolution.reason:
            say(resolution.reason)

    def list_settings(self, ranks: Sequence[str]) -> Mapping[str, Any]:
        return list_settings(replace(self._config, d_nodes=len(ranks) - self._config.has_hub))

    def follow(self, settings: Mapping[str, Any]) -> RunConfig:
        if self.invitation.is_hub:
            return replace(self._config, d_nodes=settings["d_nodes"])
        if self._has_spent_epsilon:
            raise DanceError("the hub has begun another run, which spends more epsilon; start again")
        return follow_hub(self._config, self._explicit, settings)

    def make_work(self, config: RunConfig, plan: Plan) -> Work:
        """A private run is not restarted, as that would spend more."""
        self._has_spent_epsilon = config.is_private
        self.restarts = 0 if config.is_private else MAX_RESTARTS
        if self.invitation.is_hub:
            write_file(config.folder / SITES, (json.dumps(plan.ranks, ensure_ascii=False) + "\n").encode())
            if self._has_saved():  # When a site joins, all nodes start again.
                config = replace(config, resume=AUTO)
        elif plan.resumes:
            config = replace(config, resume=config.resume or AUTO)
        return partial(self._train_node, config, set(list_settings(config)))

    def _has_saved(self) -> bool:
        """Returns whether the run has got a new folder among the checkpoints since the first call."""
        checkpoints = set(self._config.folder.glob("checkpoints/*"))
        if self._earlier_checkpoints is None:
            self._earlier_checkpoints = checkpoints
        return not checkpoints <= self._earlier_checkpoints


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
