"""GANs at edge sites over slow links: the DANCE paper (ACM TOIT 2022) and its method AC-GAN.

A C++ and CUDA core compresses what `torch.distributed` sends, and a bandwidth estimator chooses the codec.

- Train your GAN over sites with `dance.gan.attach`, which runs AC-GAN in your own script. The command
  ``dance fit`` trains one on folders.
- Compress collectives with `dance.distributed`, as in ``all_reduce(grad, codec="auto")``. Its `report` says
  what they have measured, chosen and saved.
- Run microbenchmarks with `dance.bench.run` or the command ``dance bench``, also on a GPU.
- Try your own idea as a subclass of `dance.Codec`, or of `dance.policy.Policy` for a rule that chooses one.

`import dance` needs only NumPy. Submodules such as `dance.gossip`, which may need torch, are imported when
they are first used.

docs/reference.md defines the terms that users meet, and each package lists its own in its ``__init__.py``.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from dance.base.lazy import offer_lazily
from dance.base.moved import StandInFinder
from dance.codecs import Codec, codec
from dance.codecs._native import info, set_num_threads
from dance.codecs._native import version as __version__
from dance.codecs.coding import decode, encode, encode_difference, encode_feedback, mix, reduce
from dance.codecs.feedback import ErrorFeedback
from dance.codecs.header import Header
from dance.codecs.packet import Packet, derive_seed
from dance.errors import DanceError, DeviceError, FrameError, NonFiniteError, PeerError, UnavailableError

if TYPE_CHECKING:
    from dance import bandwidth as bandwidth
    from dance import bench as bench
    from dance import codecs as codecs
    from dance import data as data
    from dance import ddp as ddp
    from dance import distributed as distributed
    from dance import elastic as elastic
    from dance import errors as errors
    from dance import fsdp as fsdp
    from dance import gan as gan
    from dance import gossip as gossip
    from dance import integrations as integrations
    from dance import local_sgd as local_sgd
    from dance import operators as operators
    from dance import patches as patches
    from dance import plan as plan
    from dance import policy as policy
    from dance import synchronous as synchronous
    from dance import topology as topology
    from dance.attaching import attach as attach
    from dance.distributed.members import Members as Members
    from dance.gossip import ChocoGossip as ChocoGossip
else:
    __getattr__, __dir__ = offer_lazily(
        __name__,
        {"attaching": ["attach"], "distributed.members": ["Members"], "gossip": ["ChocoGossip"]},
        submodules=(
            "bandwidth", "bench", "codecs", "data", "ddp", "distributed", "elastic", "errors", "fsdp", "gan",
            "gossip", "integrations", "local_sgd", "operators", "patches", "plan", "policy", "synchronous",
            "topology",
        ),
    )  # fmt: skip

sys.meta_path.insert(0, StandInFinder())  # for old pickles

# Without submodules, so that `from dance import *` needs only NumPy, too.
__all__ = [
    "Codec",
    "DanceError",
    "DeviceError",
    "ErrorFeedback",
    "FrameError",
    "Header",
    "NonFiniteError",
    "Packet",
    "PeerError",
    "UnavailableError",
    "__version__",
    "codec",
    "decode",
    "derive_seed",
    "encode",
    "encode_difference",
    "encode_feedback",
    "info",
    "mix",
    "reduce",
    "set_num_threads",
]
