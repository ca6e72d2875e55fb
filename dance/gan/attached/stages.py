"""Lets a script attach the same networks again, for another stage of its training."""

from __future__ import annotations

from typing import Protocol
from weakref import WeakKeyDictionary

from dance.gan.attached.ac_gan.stub import stand_ins
from dance.gan.attached.base.model_set import ModelSet


class _Stage(Protocol):
    def close(self) -> None: ...


_GENERATORS: WeakKeyDictionary[_Stage, ModelSet] = WeakKeyDictionary()


def record_stage(gan: _Stage, generators: ModelSet) -> None:
    """Notes that ``gan`` trains ``generators``."""
    _GENERATORS[gan] = generators


def end_earlier_stages(generators: ModelSet) -> None:
    """Closes the GANs that train a part of ``generators``, and makes a remote generator a plain one again."""
    tensor_ids = {id(tensor) for tensor in generators.tensors()}
    for gan, earlier_generators in list(_GENERATORS.items()):
        if any(id(parameter) in tensor_ids for parameter in earlier_generators.trained_parameters()):
            gan.close()
    for tensor in generators.tensors():
        stand_ins.release(tensor)
