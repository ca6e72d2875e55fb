"""`MethodSpec`: what a method of `attach` defines."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import replace
from typing import ClassVar, NoReturn, get_args

from dance.codecs import Like
from dance.gan.attached.base.arguments import Options
from dance.gan.attached.base.codecs import Codecs, Setting
from dance.gan.attached.base.role import Role
from dance.gan.attached.base.rules import Choice, History, Layout, Method
from dance.gan.attached.cluster.start import RankSetup


class MethodSpec(ABC):
    """A method's checks, rules and roles. `attach` makes one instance, and calls these in their order."""

    name: ClassVar[str]
    layouts: ClassVar[tuple[Layout, ...]]
    """The first is the default."""
    averages_gradients: ClassVar[bool] = False
    """Whether `AttachedGan.average_gradients` applies."""
    has_portable_state: ClassVar[bool] = True
    """Whether other methods of its layout can continue from its `AttachedGan.state_dict`."""
    has_topology: ClassVar[bool] = False
    """Whether its sites gossip on the graph that ``topology`` names."""
    sync_batch_norm_remedy: ClassVar[str] = "keep BatchNorm"

    def choose_layout(self, layout: Layout | None) -> Layout:
        if layout not in (None, *get_args(Layout)):
            raise ValueError(f'attach: expected layout "model-parallel" or "data-parallel", got {layout!r}')
        if layout not in (None, *self.layouts):
            raise ValueError(
                f'attach: method="{self.name}" has the layout "{self.layouts[0]}", got {layout!r}; leave out '
                "the layout"
            )
        return layout or self.layouts[0]

    def parse_codec(self, codec: Setting) -> tuple[Codecs, Like]:
        """Returns the codecs for the kinds of tensors, and that for averaged gradients."""
        return Codecs(codec), "auto"

    def adapt(self, choice: Choice) -> Choice:
        """Returns ``choice`` as this method reads it. By default `nn.DataParallel` changes no rule."""
        return replace(choice, has_replicas=False)

    @abstractmethod
    def check(self, options: Options) -> None:
        """Raises ValueError if an option contradicts the method."""

    @abstractmethod
    def resolve(self, choice: Choice, history: History) -> Method:
        """Returns the rules of a run with several ranks, and its line in the log."""

    def are_same_settings(self, saved: Mapping[str, object], present: Mapping[str, object]) -> bool:
        """Returns whether a checkpoint with the ``saved`` settings can resume bit for bit."""
        return saved == present

    def prepare(self, setup: RankSetup, *, has_trained: bool) -> None:  # noqa: B027 - it is optional
        """Runs before the ranks agree where the run resumes."""

    @abstractmethod
    def make_role(self, setup: RankSetup) -> Role:
        """Returns the role of this rank, connected to its peers."""

    def refuse(self, reason: str, argument: str) -> NoReturn:
        raise ValueError(
            f'attach: method="{self.name}" {reason}; leave out {argument}, or pass method="auto"'
        )

    def refuse_extra_steps(self, options: Options) -> None:
        if options.extra_steps:
            self.refuse("waits for all sites in every step", f"extra_steps={options.extra_steps}")

    def refuse_exact_batch_norm(self, options: Options) -> None:
        if options.choice.batch_norm == "exact":
            raise ValueError(
                'attach: batch_norm="exact" needs sites that step together; pass method="synchronous", or '
                "leave out batch_norm"
            )
