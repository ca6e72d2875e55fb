"""The methods of the experiment."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from benchmarks.own_gan import rivals
from benchmarks.paper.attached import Attached
from benchmarks.paper.flower import train_in_flower
from benchmarks.paper.runs import Course, Run
from benchmarks.paper.simulated import Simulated

AC_GAN = "AC-GAN"
CALM_AC_GAN = "AC-GAN at 0.003"
STOCHASTIC_AC_GAN = "AC-GAN, stochastic int4"
WAITING_AC_GAN = "AC-GAN, no pipeline"
DATA_PARALLEL = "data parallel"
FL_GAN = "FL-GAN"
CALM_FL_GAN = "FL-GAN at 0.003"
MD_GAN = "MD-GAN"
FLOWER = "FL-GAN in Flower"
POOLED = "pooled sites"
CENTRAL = "central"
FIXED_LAGS = {f"lag {lag}": lag for lag in (0, 1, 2, 4)}

_CODECS = {"input": "int8", "image": "int4", "feedback": "eden:bits=2"}
# A swap sends whole weights, not changes.
_MD_GAN_CODECS = rivals.MdGanCodecs(
    image=_CODECS["image"], feedback=_CODECS["feedback"], discriminator="int8"
)

METHODS: dict[str, Callable[[Run], Course]] = {
    AC_GAN: Attached(method="ac-gan", pipeline="auto"),
    **{name: Attached(method="ac-gan", pipeline=lag, codec=_CODECS) for name, lag in FIXED_LAGS.items()},
    STOCHASTIC_AC_GAN: Attached(
        method="ac-gan", pipeline="auto", codec={"image": "int4:rounding=stochastic"}
    ),
    WAITING_AC_GAN: Attached(method="ac-gan"),
    DATA_PARALLEL: Attached(has_server=False, layout="data-parallel"),
    FL_GAN: Simulated(partial(rivals.train_fl_gan, codec="eden:bits=3"), round_trips=1 / rivals.FL_GAN_EVERY),
    MD_GAN: Simulated(partial(rivals.train_md_gan, codecs=_MD_GAN_CODECS), round_trips=1),
    FLOWER: train_in_flower,
    POOLED: Simulated(rivals.train_pooled),
    CENTRAL: Simulated(rivals.train_central, is_central=True),
}
METHODS[CALM_AC_GAN] = METHODS[AC_GAN]
METHODS[CALM_FL_GAN] = METHODS[FL_GAN]
