"""The tensors of a model that ranks train independently, synchronized across ranks before the first step."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import compress
from typing import Any, TypeAlias

import numpy as np
import torch
import torch.distributed as dist

from dance.codecs import DTYPES, _native
from dance.codecs.coding import decode, encode
from dance.codecs.packet import Packet
from dance.distributed.gathers import broadcast
from dance.distributed.hierarchy import GroupLike, place_between_sites, process_group
from dance.distributed.pieces import Pieces
from dance.distributed.settings_check import Gather, by_value, gather_over, gather_settings
from dance.distributed.staging import working_device
from dance.plan import broadcast_sends

Parameters: TypeAlias = "torch.nn.Module | Mapping[str, torch.Tensor] | Iterable[tuple[str, torch.Tensor]]"

_BROADCAST_NBYTES = 1 << 25
_LOSSLESS_NBYTES = 1 << 16  # below this, a second message costs more than compression saves


@dataclass(frozen=True, kw_only=True)
class ModelTensors:
    """Tensors by name, in the order of their names.

    ``trained`` are exchanged: parameters that require a gradient, and tensors that are not parameters.
    ``frozen`` are the other parameters, ``buffers`` those of a module. ``caller`` prefixes error messages.
    """

    caller: str
    trained: dict[str, torch.Tensor]
    frozen: dict[str, torch.Tensor]
    buffers: dict[str, torch.Tensor]

    @classmethod
    def of(cls, caller: str, parameters: Parameters) -> ModelTensors:
        """Classifies ``parameters``. Raises ValueError if none is trained.

        If all are frozen and were not given as a module, all count as trained: the caller changes them
        without gradients.
        """
        whole = isinstance(parameters, torch.nn.Module)
        buffers: dict[str, torch.Tensor] = {}
        if isinstance(parameters, torch.nn.Module):
            buffers = dict(parameters.named_buffers())
            parameters = parameters.named_parameters()
        items: Any = parameters.items() if isinstance(parameters, Mapping) else list(parameters)
        if any(not isinstance(item, tuple) for item in items):
            raise ValueError(
                f"{caller}: expected names with tensors; pass module.named_parameters(), or the module"
            )
        found = distinct(items)
        trained = {name: each for name, each in found.items() if not is_frozen(each)}
        if not trained and not whole:
            trained = found
        if not trained:
            raise ValueError(f"{caller}: expected at least one parameter that requires a gradient, got none")
        frozen = {name: each for name, each in found.items() if name not in trained}
        return cls(caller=caller, trained=trained, frozen=frozen, buffers=distinct(buffers.items()))

    def without(self, names: Container[str]) -> ModelTensors:
        """Returns these tensors except for ``names``."""
        kinds = {"trained": self.trained, "frozen": self.frozen, "buffers": self.buffers}
        kept = {kind: {k: v for k, v in each.items() if k not in names} for kind, each in kinds.items()}
        return ModelTensors(caller=self.caller, **kept)

    @property
    def device(self) -> torch.device:
        return next(iter(self.trained.values())).device

    def inference_mode(self) -> torch.inference_mode:
        """Returns the context for making tensors that are changed later.

        It is outside of `torch.inference_mode`, whose tensors cannot be changed outside of it, unless the
        parameters themselves were made in it.
        """
        return torch.inference_mode(any(each.is_inference() for each in self.trained.values()))

    def check_frozen(self) -> None:
        """Raises ValueError if a parameter that was frozen at the start is trained now."""
        for name, each in self.frozen.items():
            if each.requires_grad:
                raise ValueError(
                    f"{self.caller}: {name!r} was frozen when this was made and is trained now, at each rank "
                    "by itself; make a new one after unfreezing parameters"
                )

    def synchronize(
        self, *kinds: Mapping[str, torch.Tensor], group: GroupLike, hierarchical: bool = False
    ) -> tuple[int, int]:
        """Gives the tensors of ``kinds`` the values of the group's rank 0, in place.

        Ranks compare digests and copy only the tensors that differ. Returns the bytes that this rank sent to
        compare and to copy. Raises ValueError at all ranks, with nothing changed, if they differ in names,
        shapes or which parameters are trained.
        """
        layout = {name: f"{tuple(each.shape)}" for name, each in self.trained.items()}
        for name, each in (self.frozen | self.buffers).items():  # copied as they are, so dtypes count, too
            layout[name] = f"{tuple(each.shape)} {str(each.dtype).removeprefix('torch.')}, not trained"
        sites, group = group, process_group(group)
        place = place_between_sites(sites, self.device) if hierarchical else None
        gather = gather_over(group, self.device)
        check_layouts(self.caller, gather_settings(layout, gather) or [])
        world = dist.get_world_size(group)
        if world == 1:
            return 0, 0
        tensors = differing([values_of(each) for kind in kinds for each in kind.values()], gather)
        num_bytes, send = 0, partial(dist.broadcast, group=group, group_src=0)
        if place is not None:
            send = partial(broadcast, group=sites, group_src=0, codec="none")
        for pieces in (Pieces(some) for some in _by_dtype(tensors)):
            step = _BROADCAST_NBYTES // pieces.tensors[0].element_size()
            for start in range(0, pieces.numel, step):
                span = start, min(start + step, pieces.numel)
                values = pieces.gather(span).to(working_device(self.device))
                num_bytes += _broadcast(values, send, sends=dist.get_rank(group) == 0)
                pieces.scatter(span, values)
        copies = broadcast_sends(dist.get_rank(group), world)
        if place is not None:
            site, num_sites, lanes, _ = place
            copies = broadcast_sends(site, num_sites) if 0 in lanes else 0
        return gather.bytes_sent, copies * num_bytes


def check_layouts(caller: str, layouts: Sequence[Mapping[str, Any]]) -> None:
    """Raises ValueError if the ranks' descriptions of their tensors, by name, differ."""
    for name in dict.fromkeys(name for each in layouts for name in each):
        if values := by_value(layouts, name, "rank"):
            raise ValueError(
                f"{caller}: ranks differ in {name!r}: {values}; pass the same model at all ranks"
            )


def digest(tensor: torch.Tensor) -> int:
    """Returns a 56-bit checksum of the tensor's elements; it is not cryptographically secure."""
    pieces, sums = Pieces([tensor.detach()]), hashlib.sha256()
    for span in pieces.spans():
        # After Tensor.numpy() the tensor could never be resized again.
        raw = np.from_dlpack(pieces.gather(span).cpu().view(torch.uint8))
        for half in (raw[: len(raw) // 2], raw[len(raw) // 2 :]):  # a checksum has only 32 bits
            sums.update(_native.crc32c(half).to_bytes(4, "little"))
    return int.from_bytes(sums.digest()[:7], "little")


def differing(tensors: Sequence[torch.Tensor], gather: Gather) -> list[torch.Tensor]:
    """Returns those of ``tensors`` that are not equal at all ranks."""
    own = [digest(each) for each in tensors]
    if gather_settings({"digests": hashlib.sha256(repr(own).encode()).hexdigest()}, gather) is None:
        return []
    digests = gather(torch.tensor(own, dtype=torch.int64, device="cpu"))
    return list(compress(tensors, (digests != digests[0]).any(0).tolist()))


def values_of(tensor: torch.Tensor) -> torch.Tensor:
    """Returns ``tensor`` without autograd; of a sharded one (FSDP2), this rank's shard."""
    detached: Any = tensor.detach()
    values: torch.Tensor = detached.to_local() if hasattr(detached, "device_mesh") else detached
    return values


def _by_dtype(tensors: Iterable[torch.Tensor]) -> Iterable[list[torch.Tensor]]:
    found: dict[tuple[torch.dtype, torch.device], list[torch.Tensor]] = {}
    for each in tensors:
        found.setdefault((each.dtype, each.device), []).append(each)
    return found.values()


def _broadcast(values: torch.Tensor, send: Callable[[torch.Tensor], object], *, sends: bool) -> int:
    """Copies the bits of rank 0 over any backend, as a lossless packet if that pays; returns the bytes."""
    dtype = str(values.dtype).removeprefix("torch.")
    if dtype not in DTYPES or values.nbytes < _LOSSLESS_NBYTES:
        send(values.view(torch.uint8))
        return values.nbytes
    packet = bytearray(encode(values.cpu(), "lossless").to_bytes() if sends else b"")
    size = torch.tensor([len(packet)], dtype=torch.int64, device=values.device)
    send(size)
    data = torch.frombuffer(packet or bytearray(int(size)), dtype=torch.uint8).to(values.device)
    send(data)
    if not sends:
        arrived = Packet.from_bytes(data.cpu().numpy(), expect=("lossless", values.shape, dtype))
        with torch.inference_mode(values.is_inference()):
            values.copy_(decode(arrived, out=torch.empty_like(values, device="cpu")))
    return size.nbytes + data.nbytes


def is_frozen(tensor: torch.Tensor) -> bool:
    """Returns whether ``tensor`` is a parameter that no optimizer changes."""
    return isinstance(tensor, torch.nn.Parameter) and not tensor.requires_grad


def in_groups(tensors: Iterable[torch.Tensor], most_nbytes: int) -> Iterator[list[torch.Tensor]]:
    """Yields small tensors in groups of up to ``most_nbytes``, because a call for each would take longer, and
    larger ones alone.
    """
    group: list[torch.Tensor] = []
    num_bytes = 0
    for each in tensors:
        if group and num_bytes + each.nbytes > most_nbytes:
            yield group
            group, num_bytes = [], 0
        group.append(each)
        num_bytes += each.nbytes
    if group:
        yield group


def distinct(named: Iterable[tuple[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    """Sorts tensors by name, without tied weights that ``state_dict()`` has under a second name."""
    seen = set()
    found = {}
    for name, each in sorted(dict(named).items(), key=lambda item: item[0]):
        values = values_of(each)
        place = values.device, values.data_ptr(), values.shape, values.stride(), values.dtype
        if values.numel() == 0 or place not in seen:
            found[name] = each
        seen.add(place)
    return found
