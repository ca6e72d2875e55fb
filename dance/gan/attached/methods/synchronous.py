"""The method "synchronous", which is to a GAN what DDP is to one network."""

from __future__ import annotations

from collections.abc import Mapping

from dance.batch_norm.finding import refuse_scripted_norms
from dance.codecs import Like
from dance.gan.attached.base.arguments import Options
from dance.gan.attached.base.codecs import Codecs, Setting
from dance.gan.attached.base.role import Role
from dance.gan.attached.base.rules import BatchNormRule, Choice, History, Method
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.methods.spec import MethodSpec
from dance.policy.base import Policy


class Synchronous(MethodSpec):
    name = "synchronous"
    layouts = ("data-parallel",)
    averages_gradients = True
    has_portable_state = False  # local SGD would lack its own
    sync_batch_norm_remedy = 'keep BatchNorm, and pass batch_norm="exact" for the same statistics'

    def parse_codec(self, codec: Setting) -> tuple[Codecs, Like]:
        if isinstance(codec, (Mapping, Policy)):
            raise ValueError(
                f'attach: method="synchronous" takes no mapping or policy, got codec={codec!r}; pass one '
                'codec, such as "auto", "lowrank:bits=1" or "none"'
            )
        return Codecs("auto"), codec

    def check(self, options: Options) -> None:
        self.refuse_extra_steps(options)
        if options.every not in (None, 1):
            self.refuse("averages the gradients of every step", f"every={options.every}")
        if options.noise_only:
            self.refuse("has a generator at every site, and fetches no samples", "noise_only=True")

    def resolve(self, choice: Choice, history: History) -> Method:
        return Method(
            name=self.name,
            layout=choice.layout,
            sectors=None,
            sharing="gradients",
            every=1,
            summary="each optimizer steps on the mean gradient of all sites",
            batch_norm=_choose_batch_norm(choice),
        )

    def prepare(self, setup: RankSetup, *, has_trained: bool) -> None:
        from dance.gan.attached.data_parallel.synchronous import SynchronousSite  # it loads lowrank

        if setup.options.choice.batch_norm != "local":
            refuse_scripted_norms((setup.generators + setup.discriminators).layers())
        self._site = SynchronousSite(setup, has_trained=has_trained)
        self._site.catch_up()

    def make_role(self, setup: RankSetup) -> Role:
        self._site.connect()
        return self._site


def _choose_batch_norm(choice: Choice) -> BatchNormRule:
    if not choice.has_batch_norm:
        return "none"
    return "all-sites" if choice.batch_norm == "auto" else choice.batch_norm
