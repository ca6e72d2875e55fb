"""GANs at edge sites over slow links: the DANCE paper (ACM TOIT 2022) and its method AC-GAN.

A C++ and CUDA core compresses what `torch.distributed` sends, and a bandwidth estimator chooses the codec.

- Compress collectives with `dance.distributed`, as in ``all_reduce(grad, codec="auto")``.
- Run microbenchmarks with the command ``dance bench``, also on a GPU.
- Train a GAN from Python with `dance.gan.attach`. The command ``dance fit`` trains one on folders.

`import dance` needs only NumPy. Submodules such as `dance.gossip`, which may need torch, are imported when
they are first used.

docs/glossary.md defines the terms that users meet, and each package lists its own in its ``__init__.py``.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from dance.base import moved as _moved
from dance.codecs import Codec, codec
from dance.codecs._native import info, set_num_threads
from dance.codecs._native import version as __version__
from dance.codecs.coding import decode, encode, encode_difference, encode_feedback, mix, reduce
from dance.codecs.feedback import ErrorFeedback
from dance.codecs.header import Header, parse_header
from dance.codecs.packet import Packet, derive_seed
from dance.errors import DanceError, DeviceError, FrameError, NonFiniteError, PeerError, UnavailableError
from dance.errors import needed_by as _needed_by

# Submodules, most of which `__getattr__` imports, for type checkers and editors.
if TYPE_CHECKING:
    from dance import bandwidth as bandwidth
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
    from dance import plan as plan
    from dance import policy as policy
    from dance import synchronous as synchronous
    from dance import topology as topology
    from dance.attaching import attach as attach
    from dance.cli import bench as bench
    from dance.cli import roofline as roofline
    from dance.codecs import feedback as feedback
    from dance.codecs import speed as codec_speed
    from dance.data.sets import partitions as partition
    from dance.ddp import powersgd as powersgd
    from dance.distributed import exchange as exchange
    from dance.distributed.members import Members as Members
    from dance.gan.builtin import compare as compare
    from dance.gan.builtin import metrics as metrics
    from dance.gan.builtin.output import checkpoint as checkpoint
    from dance.gan.builtin.output import report as report
    from dance.gossip import ChocoGossip as ChocoGossip

_moved.install()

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
    "parse_header",
    "reduce",
    "set_num_threads",
]

if not TYPE_CHECKING:  # or type checkers would accept any name

    def __getattr__(name: str) -> object:
        """Imports a submodule, `attach`, `Members` or `ChocoGossip`, when it is first used."""
        if name == "attach":
            with _needed_by("dance.attach"):
                return importlib.import_module("dance.attaching").attach
        if name == "Members":
            return importlib.import_module("dance.distributed.members").Members
        if name == "ChocoGossip":
            return __getattr__("gossip").ChocoGossip
        if not name.startswith("_"):
            try:
                with _needed_by(f"dance.{name}"):
                    return importlib.import_module(f"dance.{name}")
            except ModuleNotFoundError as error:
                if error.name != f"dance.{name}":  # the submodule exists, but not a module that it needs
                    raise
        raise AttributeError(f"module 'dance' has no attribute {name!r}")


def __dir__() -> list[str]:
    from pkgutil import iter_modules

    modules = {module.name for module in iter_modules(__path__)} | {
        old.split(".")[1] for old in _moved.MOVED_MODULES
    }
    return sorted(
        {*__all__, "attach", "ChocoGossip", "Members", *(name for name in modules if name[0] != "_")}
    )
