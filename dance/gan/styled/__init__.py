"""The networks of `dance fit`, for your own loop: one generator with a style for each site and class.

generator, crossing              the generator, and a class in the style of a site that lacks it
discriminator, features, trunk   heads on the maps of a frozen ResNet
critic, heads, core_layers       the discriminator's step, its losses, and the layers of the core
teacher, floor, variety          losses for class and variety, and the detection of a collapse
runs, pairs, legend              a run's folder, its samples with masks, and the masks' classes
site_records                     the images that each site has trained on, and its flags
migration                        the fit.json of earlier releases
site_images, students            the images that `evaluate` scores, and small networks that train on them
"""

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
    __getattr__, __dir__ = offer_lazily(__name__, {"critic": ["Critic"], "floor": ["DistanceFloor"]})

__all__ = ["Critic", "Discriminator", "DistanceFloor", "Features", "Generator", "Muon", "Teacher"]
