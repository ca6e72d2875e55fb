"""Names the habits of a script, and the sites, that a pipeline would otherwise put up with in silence."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from contextlib import suppress

from torch import nn

from dance.gan.attached.ac_gan.protocol.messages import StepReport
from dance.gan.attached.base.modes import list_own_attributes
from dance.gan.attached.base.role import LOG, Notices
from dance.gan.common import trees

STALL_S = 20.0
_DISAGREEMENTS = 3  # in a row; a single one may be a batch that a site has skipped


class ContainerWatch:
    """At a site: lists and dicts of the generator whose changes would not reach its samples."""

    def __init__(self, generator: nn.Module) -> None:
        self._containers = []
        for path, module in generator.named_modules(prefix="generator"):
            for name, value in list_own_attributes(module):
                if type(value) in (list, dict) and (content := _describe(value)):
                    self._containers.append((f"{path}.{name}", value, content))

    def check(self, *, main_has_data: bool) -> None:
        """Raises ValueError if the script has changed one, unless it also runs its steps at rank 0."""
        for path, value, content in () if main_has_data else self._containers:
            if _describe(value) != content:
                raise ValueError(
                    f"attach: this site has changed {path} in place, which does not reach rank 0; set a "
                    "number or a string as an attribute, or pass the value to the generator"
                )


def _describe(container: object) -> str | None:
    with suppress(ValueError):
        return repr(trees.split(container)[0])
    return None


class TurnWatch:
    """At the G-Node: sites that step the generator in different batches."""

    def __init__(self) -> None:
        self._notices = Notices()
        self._num_disagreements = 0

    def check(self, reports: Mapping[int, StepReport], sampled_sites: Collection[int]) -> None:
        sites = {site for site in sampled_sites if site in reports and not reports[site].has_lost_feedback}
        stepping = {site for site in sites if reports[site].has_step}
        if stepping:
            self._num_disagreements = 0 if stepping == sites else self._num_disagreements + 1
        if self._num_disagreements == _DISAGREEMENTS:
            self._notices.log_once(
                "turns",
                f"the sites {sorted(stepping)} step the generator in other batches than "
                f"{sorted(sites - stepping)}, so it takes more updates, each from a part of the sites. "
                "Decide by gan.step, and not by a counter of your own",
            )


class StallWatch:
    """At the G-Node: a step that takes very long. A run whose steps all do so gets one line."""

    def __init__(self) -> None:
        self._last_round_s = time.monotonic()
        self._named_site: int | None = None

    def record_round(self) -> None:
        if time.monotonic() < self._last_round_s + STALL_S:
            self._named_site = None
        self.restart_clock()

    def restart_clock(self) -> None:
        self._last_round_s = time.monotonic()

    def check(self, awaited_site: int) -> None:
        if awaited_site != self._named_site and time.monotonic() > self._last_round_s + STALL_S:
            self._named_site = awaited_site
            LOG.warning(
                f"dance.gan: the run has waited {STALL_S:g} s for site {awaited_site}; look at its loader "
                "and its log. With patience_s in attach, the others go on without any late site but rank 0"
            )
