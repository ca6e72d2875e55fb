"""`dance train --invitation`: the hub's settings reach each site as data, through an allow-list."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from dance.base.files import write_atomic
from dance.base.read_text import read_json
from dance.errors import DanceError
from dance.gan.config import AUTO, RunConfig
from dance.gan.config.model_specs import MODEL_SPECS
from dance.gan.config.named_settings import flat, kinds_by_name, value_of
from dance.gan.config.settings import refusal
from dance.sites.invitation import HUB, Invitation
from dance.sites.plan import Job, Plan
from dance.sites.tunnel import say

# Settings, and groups of them, that a site takes from the hub. None of them is a path.
SHARED = (
    *("algorithm", "d_nodes", "g_nodes", "rounds", "seed", "megabytes", "outlier", "checkpoint_every"),
    *("image_size", "image_fit", "image_channels", "image_range", "augment", "mirror"),
    *("conditional", "num_classes", "label_shares", "epsilon", "delta", "secure_sums"),
    *("model", "generator", "discriminator", "d_norm", "latent", "g_widths", "d_widths", "channels"),
    *("attention", "grow_rounds", "mixture", "mixture_weight", "batch_size", "local_steps"),
    *("d_optimizer", "g_optimizer", "d_learning_rate", "g_learning_rate", "d_decay_rounds", "g_decay_rounds"),
    *("beta1", "beta2", "loss", "gradient_penalty", "r1", "r1_every", "ema"),
    *("codec", "codecs", "round_ms", "gossip_codec", "image_codec", "feedback_codec"),
    *("evaluate_every", "evaluate_at", "evaluate_images", "evaluate_accuracy"),
    *("layout", "topology", "acgan", "mdgan", "flgan", "gossipgan", "experts"),
)
_NETWORKS = ("model", "generator", "discriminator")  # which may name a function to import
_CONVERSIONS = ("image_size", "image_channels")  # in which a site may differ from the hub
_RECORD = "sites.json"  # in the hub's folder: the site of each node
_RESTARTS = 3
_TRAIN = re.compile(r"(?<![a-z])(?:train|training|trn)(?![a-z])", re.IGNORECASE)


def job_of(config: RunConfig, named: Collection[str], invitation: Invitation) -> Job:
    """Returns the job of the hub or of a site. ``named``: the settings of ``config`` given explicitly."""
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
        from dance.gan.config.validation import validate
        from dance.gan.runner.resolving import resolve

        root, named = Path(config.data), {*named} - {"d_nodes"}
        own = "data" in named and _has_images(root)
        new = replace(config, d_nodes=len(invitation.keys) - 1 + own, partition="folders", resume=None)
        # Without images of its own the hub names a folder that does not exist.
        resolution = resolve(new if "data" in named else replace(new, data="sites"), named, choose=True)
        folder = resolution.config.folder if config.resume == AUTO else Path(config.resume or "")
        records = [each / _RECORD for each in (folder, *folder.parents[:2]) if (each / _RECORD).is_file()]
        if records and config.resume is not None:
            earlier = read_json(records[0])
            out = str(folder) if config.resume == AUTO else config.out
            os.environ.update(RANK="0", WORLD_SIZE=str(len(earlier)))  # only its own checkpoints are here
            try:
                found = resolve(replace(config, d_nodes=RunConfig().d_nodes, out=out), named, choose=True)
            finally:
                del os.environ["RANK"], os.environ["WORLD_SIZE"]
            if found.config.resume is not None:
                resolution, self.earlier, self.resumes = found, earlier, True
        elif config.resume not in (None, AUTO):
            raise refusal("resume", f"{folder} has no {_RECORD}; give the folder of a run with invitations")
        self._config = config = replace(resolution.config, out=str(resolution.config.folder))
        validate(config)
        self._hubs = config.num_nodes - config.d_nodes
        self._own = self.earlier.count(HUB) or self._hubs + own
        if config.spec.pooled or not self._own:
            text = "trains on one machine" if config.spec.pooled else "has no hub, so node 0 needs --data"
            raise refusal("algorithm", f"{config.algorithm} {text}")
        self.grows, self.restarts = config.spec.resizable(config), 0 if config.spec.private else _RESTARTS
        if resolution.reason:
            say(resolution.reason)

    def num_ranks(self, name: str, invited: int) -> int:
        return self._own if name == HUB else 1

    def settings(self, ranks: Sequence[str]) -> Mapping[str, Any]:
        values = flat(json.loads(json.dumps(self._for(ranks).to_json())))
        return {name: value for name, value in values.items() if name.partition(".")[0] in SHARED}

    def check(self, plan: Plan) -> None:
        """Accepts every plan: the hub has made it."""

    def begin(self, plan: Plan, folder: Path) -> Sequence[str]:
        config = self._for(plan.ranks)
        config.folder.mkdir(parents=True, exist_ok=True)
        write_atomic(config.folder / _RECORD, (json.dumps(plan.ranks, ensure_ascii=False) + "\n").encode())
        # With "auto" a site that has no checkpoint may take part.
        same = config.resume is not None and Path(config.resume) == config.folder
        return _arguments(replace(config, resume=AUTO) if same else config, folder)

    def _for(self, ranks: Sequence[str]) -> RunConfig:
        return replace(self._config, d_nodes=len(ranks) - self._hubs)


class SiteJob(Job):
    """Runs one node with the hub's settings, unless they contradict those that the site's owner has given."""

    def __init__(self, config: RunConfig, named: Collection[str]) -> None:
        if "data" not in named:
            raise refusal("data", "a site needs the folder of its images, for example --data photos")
        self._config, self._named = config, named
        self._spent = False

    def num_ranks(self, name: str, invited: int) -> int:
        return 1

    def check(self, plan: Plan) -> None:
        self.config_for(plan)
        if self._spent:
            raise DanceError("the hub has begun another run, which spends more epsilon; start again")

    def begin(self, plan: Plan, folder: Path) -> Sequence[str]:
        config = self.config_for(plan)
        self._spent = config.spec.private
        self.restarts = 0 if self._spent else _RESTARTS
        return _arguments(config, folder)

    def config_for(self, plan: Plan) -> RunConfig:
        """Returns the settings of this site's node. Raises ValueError if it rejects one of the hub's."""
        if not plan.settings:
            raise ValueError("the hub runs `dance join`; take part with `dance join FILE PROGRAM`")
        values, kinds = self._config.to_json(), kinds_by_name()
        own = flat(json.loads(json.dumps(values)))
        for name, given in plan.settings.items():
            if name.partition(".")[0] not in SHARED or name not in kinds:
                raise ValueError(f"the hub has sent {name!r}, which sites refuse; compare the versions")
            value = value_of(name, given, kinds[name], "the hub's settings")
            if name in self._named and name in _CONVERSIONS:
                continue
            if name in self._named and value != own.get(name) and name not in ("epsilon", "delta"):
                raise refusal(name, f"the hub's run has {value}, not {own.get(name)}; drop it to accept that")
            if name in _NETWORKS and value not in (None, *MODEL_SPECS, own[name]):
                text = f"the hub's run uses the code {value}; if you have it and trust it, add this flag"
                raise refusal(name, text)
            group, _, last = name.rpartition(".")
            (values[group] if group else values)[last] = value
        for kind, codec in self._config.codecs.items():
            if (used := plan.settings.get(f"codecs.{kind}", "the default")) != codec:
                text = f"the hub's run has {used} for {kind}, not {codec}; drop it to accept that"
                raise refusal("codecs", text)
        resume = self._config.resume or (AUTO if plan.resumes else None)
        config = RunConfig.from_json({**values, "partition": "folders", "resume": resume})
        self._check_privacy(config)
        return config

    def _check_privacy(self, config: RunConfig) -> None:
        own = self._config
        if own.epsilon is None and not own.spec.private and not {"delta", "secure_sums"} & {*self._named}:
            return
        most = 1.0 if own.epsilon is None else own.epsilon
        if not config.spec.private or config.epsilon is None:
            raise refusal("epsilon", f"the hub's run, {config.algorithm}, adds no noise; nothing was sent")
        for name, value, limit in (("epsilon", config.epsilon, most), ("delta", config.delta, own.delta)):
            if not value <= limit:
                raise refusal(name, f"the hub's run has {value:g}, above {limit:g}; nothing was sent")
        if config.secure_sums and not own.secure_sums:
            text = "the hub's run relies on the noise of the other sites; add this flag to accept that"
            raise refusal("secure_sums", text)


def _has_images(root: Path) -> bool:
    """Returns whether the hub's folder holds more than test images, and copies of the sites' folders."""
    from dance.data.folder_layout import test_folder

    test = test_folder(root)
    others = sorted({*root.glob("[!.]*")} - {test, *root.glob("node-*")})
    if test and others and not any(each.is_dir() and _TRAIN.search(each.name) for each in others):
        text = f"{others[0]} is beside the test images in {test}; move the images that the hub trains on"
        raise refusal("data", f"{text} into {root / 'train'}, and other files elsewhere")
    return bool(others)


def _arguments(config: RunConfig, folder: Path) -> list[str]:
    file = folder / "settings.json"
    file.write_text(json.dumps(config.to_json()))
    return ["-m", "dance", "train", "--config", str(file)]
