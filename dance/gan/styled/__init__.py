"""The networks of `dance fit`, for your own loop: one generator with a style for each site and class."""

from dance.errors import needed_by

with needed_by("dance.gan.styled"):
    from dance.gan.common.muon import Muon
    from dance.gan.styled.critic import Critic
    from dance.gan.styled.discriminator import Discriminator
    from dance.gan.styled.features import Features
    from dance.gan.styled.floor import DistanceFloor
    from dance.gan.styled.generator import Generator
    from dance.gan.styled.teacher import Teacher

__all__ = ["Critic", "Discriminator", "DistanceFloor", "Features", "Generator", "Muon", "Teacher"]
