"""The one file in which runs store a network: safetensors, with a description and checksums as metadata.

Each value of the metadata is JSON. "sha256" is the digest of the tensors, and "check" that of all other
values. Files up to version 0.13 lack one or both. safetensors is optional, so the functions import it.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dance.base.files import write_file
from dance.data.common.reading import reading

if TYPE_CHECKING:
    from torch import Tensor

_LENGTH_NBYTES = 8  # A file begins with the length of its header, which is a multiple of this.


@dataclass(frozen=True)
class Stored:
    """Tensors by name, on the CPU, and their description."""

    tensors: dict[str, Tensor]
    meta: dict[str, Any]

    @property
    def round(self) -> int:
        """The rounds or steps that a generator has trained."""
        return int(self.meta["round"])


def write_stored(path: Path, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
    """Replaces the file at once. Infinity and NaN in ``meta`` are kept, so no statistic prevents a save."""
    from safetensors.torch import save

    # A copy each: safetensors refuses tensors that share memory, which views of one flat vector do.
    copies = {name: tensor.detach().cpu().clone().contiguous() for name, tensor in tensors.items()}
    texts = {key: json.dumps(value) for key, value in {**meta, "sha256": _hash_tensors(copies)}.items()}
    header, payload = _split(save(copies, metadata={**texts, "check": json.dumps(_hash_texts(texts))}))
    # The library shuffles the metadata, but equal content should give equal bytes.
    text = json.dumps(header, sort_keys=True, separators=(",", ":")).encode()
    text += b" " * (-len(text) % _LENGTH_NBYTES)
    write_file(path, len(text).to_bytes(_LENGTH_NBYTES, "little") + text + payload)


def read_stored(path: Path, remedy: str, *, needs_check: bool = False) -> Stored:
    """Raises DanceError for a missing file, and with the ``remedy`` for a damaged one."""
    from safetensors.torch import load

    with reading(path, remedy):
        data = path.read_bytes()  # once, since a run may replace the file meanwhile
        tensors = load(data)
        header, _ = _split(data)
        texts = header["__metadata__"]
        check = _parse(texts.pop("check", "null"))
        if (check is not None or needs_check) and check != _hash_texts(texts):
            raise ValueError("its description is not the one that was written")
        meta = {key: _parse(text) for key, text in texts.items()}
        if meta.pop("sha256", None) not in (None, _hash_tensors(tensors)):
            raise ValueError("its tensors are not those that were written")
    return Stored(tensors, meta)


def _split(data: bytes) -> tuple[dict[str, Any], memoryview]:
    """Returns the header of a file, and the bytes of its tensors."""
    end = _LENGTH_NBYTES + int.from_bytes(data[:_LENGTH_NBYTES], "little")
    return json.loads(data[_LENGTH_NBYTES:end]), memoryview(data)[end:]


def _parse(text: str) -> Any:
    """Other writers of safetensors store plain texts."""
    with suppress(ValueError):
        return json.loads(text)
    return text


def _hash_texts(texts: Mapping[str, str]) -> str:
    return hashlib.sha256(json.dumps(texts, sort_keys=True).encode()).hexdigest()


def _hash_tensors(tensors: Mapping[str, Tensor]) -> str:
    import torch

    digest = hashlib.sha256()
    for name, tensor in sorted(tensors.items()):
        digest.update(name.encode())
        digest.update(tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8).numpy().data)
    return digest.hexdigest()
