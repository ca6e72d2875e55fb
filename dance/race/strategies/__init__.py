"""The strategies of the race, a file for each idea."""

from dance.race.strategies.ddp import Ddp, DdpInt8, DdpTopK
from dance.race.strategies.demo import DeMo
from dance.race.strategies.diloco import AveragedOnce, Averaging, DiLoCo
from dance.race.strategies.fitted import AveragingFitted, DanceFitted
from dance.race.strategies.local_sgd import DanceAdamW
from dance.race.strategies.muon import AloneMuon, Dance, DanceRarely, DdpMuon
from dance.race.strategies.noloco import NoLoCo
from dance.race.strategies.powersgd import PowerSgd
from dance.race.strategies.sparseloco import SparseLoCo
from dance.race.strategy import Strategy


class Alone(Strategy):
    """Each worker trains with its own data; nothing is sent."""

    name = "alone"


STRATEGIES: tuple[type[Strategy], ...] = (
    Alone,
    AveragedOnce,
    Ddp,
    DdpInt8,
    DdpTopK,
    PowerSgd,
    Averaging,
    DiLoCo,
    NoLoCo,
    DeMo,
    SparseLoCo,
    Dance,
    AloneMuon,
    DanceAdamW,
    DdpMuon,
    DanceRarely,
    AveragingFitted,
    DanceFitted,
)

OWN_OPTIMIZER: dict[type[Strategy], type[Strategy]] = {AloneMuon: Alone, DdpMuon: Ddp, DanceAdamW: Dance}
"""Strategies that keep the optimizer in their name, with what they are a variant of. They race if named."""

__all__ = ["STRATEGIES", *(each.__name__ for each in STRATEGIES)]
