"""The task of the experiment, and the methods that train on it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from benchmarks.own_gan import rivals
from benchmarks.own_gan.attached import Attached
from benchmarks.own_gan.outcome import Outcome
from benchmarks.own_gan.tasks import Task

TASK = Task(
    data="mnist",
    network="dcgan",
    steps=400,
    total_batch=32,
    learning_rate=3e-3,
    sites=4,
    snapshot_percents=(10, 20, 30, 40, 50, 60, 70, 85, 100),
)
TUNING_SEED = 0  # the learning rates are chosen with this seed, on the data of TASK
# The coarsest codecs that `codec="auto"` allows itself.
SLOW_LINK = {"input": "int8", "image": "int4", "feedback": "eden:bits=2", "discriminator": "eden:bits=1"}
GRADIENT_CODEC = "lowrank:bits=1"
# Per step, as `benchmarks.paper.shaped` finds them over real TCP. The protocols alone have 2.5 and 2.
_AC_GAN_ROUND_TRIPS = 3.4
_SYNCHRONOUS_ROUND_TRIPS = 3.0
_FL_GAN_CODEC = "eden:bits=3"  # as for the kind "model"
# A swap sends whole weights, not changes.
_MD_GAN_CODECS = rivals.MdGanCodecs(
    image=SLOW_LINK["image"], feedback=SLOW_LINK["feedback"], discriminator="int8"
)


@dataclass(frozen=True, kw_only=True)
class Method:
    train: Callable[[Task, int], Outcome]
    round_trips: float = 0.0
    """Per step."""
    sends_once: bool = False
    """Whether all bytes travel after the last step."""
    sites: int = TASK.sites
    tuned_as: str | None = None
    """The method whose learning rate it takes, if it is not tuned itself."""
    only_run: tuple[str, int] | None = None
    """The data and the seed of a method that runs once."""


AC_GAN = "AC-GAN"
PLAIN_AC_GAN = "AC-GAN, plain noise"
SYNCHRONOUS = "synchronous"
FL_GAN = "FL-GAN"
CODED_FL_GAN = "FL-GAN, our codecs"
MD_GAN = "MD-GAN"
CODED_MD_GAN = "MD-GAN, our codecs"
POOLED = "pooled sites"
CENTRAL = "central"
OURS = (AC_GAN, SYNCHRONOUS)
RIVALS = (FL_GAN, MD_GAN, CODED_FL_GAN, CODED_MD_GAN)

_ac_gan = partial(Attached, has_server=True, method="ac-gan", codec=SLOW_LINK)
METHODS = {
    AC_GAN: Method(train=_ac_gan(sectors=True), round_trips=_AC_GAN_ROUND_TRIPS),
    PLAIN_AC_GAN: Method(
        train=_ac_gan(sectors=False),
        round_trips=_AC_GAN_ROUND_TRIPS,
        tuned_as=AC_GAN,
        only_run=("fashion-mnist", 0),
    ),
    SYNCHRONOUS: Method(
        train=Attached(sectors=False, method="synchronous", codec=GRADIENT_CODEC),
        round_trips=_SYNCHRONOUS_ROUND_TRIPS,
    ),
    FL_GAN: Method(train=rivals.train_fl_gan, round_trips=1 / rivals.FL_GAN_EVERY),
    MD_GAN: Method(train=rivals.train_md_gan, round_trips=1),
    CODED_FL_GAN: Method(
        train=partial(rivals.train_fl_gan, codec=_FL_GAN_CODEC),
        round_trips=1 / rivals.FL_GAN_EVERY,
        tuned_as=FL_GAN,
    ),
    CODED_MD_GAN: Method(
        train=partial(rivals.train_md_gan, codecs=_MD_GAN_CODECS), round_trips=1, tuned_as=MD_GAN
    ),
    POOLED: Method(train=rivals.train_pooled, sends_once=True),
    CENTRAL: Method(train=rivals.train_central, sites=1),
}
