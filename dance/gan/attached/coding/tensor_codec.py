"""`TensorCodec`: the interface of the codecs that know a tensor's shape."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import ClassVar

from torch import Tensor

from dance.gan.attached.coding.headers import Arrival, Encoding, allocate

_CODECS_BY_FORM: dict[str, type[TensorCodec]] = {}


class TensorCodec(ABC):
    """An instance has the sender's settings. Defining a subclass lets receivers decode its `forms`."""

    forms: ClassVar[tuple[str, ...]]

    def __init_subclass__(cls) -> None:
        _CODECS_BY_FORM.update(dict.fromkeys(cls.forms, cls))

    @abstractmethod
    def encode(self, tensor: Tensor) -> Encoding | None:
        """Returns None if these settings cannot hold the values."""

    @staticmethod
    @abstractmethod
    def decode(arrival: Arrival) -> None:
        """Fills the tensor of ``arrival``. Raises ValueError if its bytes are invalid."""

    @staticmethod
    def recover(encoding: Encoding) -> TensorCodec | None:
        """Returns the codec that rounds other tensors as it has this valid one; None if that is exact."""
        return None

    def round(self, tensor: Tensor) -> Tensor:
        """Returns what a receiver would decode."""
        encoding = self.encode(tensor)
        return tensor if encoding is None else decode_beside(encoding, tensor)


def find_codec(form: str) -> type[TensorCodec]:
    if form not in _CODECS_BY_FORM:
        raise ValueError(f"a tensor has the unknown form {form!r}")
    return _CODECS_BY_FORM[form]


def decode_beside(encoding: Encoding, original: Tensor) -> Tensor:
    """Returns the decoded tensor on the device of ``original``."""
    header, data = encoding
    tensor = allocate(header, original.device)
    find_codec(header["form"]).decode(Arrival(header, memoryview(data), tensor))
    return tensor.to(original.device)
