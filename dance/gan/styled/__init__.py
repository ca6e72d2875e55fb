"""The networks of `dance fit`, for your own loop: one generator with a style for each site and class."""

from typing import TYPE_CHECKING

from dance.base.lazy import offer_lazily
from dance.errors import needed_by

with needed_by("dance.gan.styled"):
    from dance.gan.common.muon import Muon
    from dance.gan.styled.discriminator import Discriminator
    from dance.gan.styled.features import Features
    from dance.gan.styled.generator import Generator
    from dance.gan.styled.teacher import Teacher

if TYPE_CHECKING:
    from dance.gan.styled.critic import Critic
    from dance.gan.styled.floor import DistanceFloor
else:  # both load torch's compiler, which a generator does not need
    __getattr__, __dir__ = offer_lazily(__name__, critic=["Critic"], floor=["DistanceFloor"])

__all__ = ["Critic", "Discriminator", "DistanceFloor", "Features", "Generator", "Muon", "Teacher"]
