"""The tensors of a model that ranks train independently, synchronized across ranks before the first step.

Traffic between sites is divided among the lanes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import compress
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from dance.codecs import _native
from dance.codecs.base import DTYPES
from dance.codecs.coding import decode, encode
from dance.codecs.packet import Packet
from dance.distributed.devices.staging import working_device
from dance.distributed.engine.pieces import Pieces
from dance.distributed.gathers import broadcast
from dance.distributed.groups.settings_check import Gather, GroupGather, describe_differences, gather_settings
from dance.distributed.transports.hierarchy import GroupLike, find_site_place, process_group
from dance.plan import broadcast_sends

type Parameters = "torch.nn.Module | Mapping[str, torch.Tensor] | Iterable[tuple[str, torch.Tensor]]"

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
    def from_parameters(cls, caller: str, parameters: Parameters) -> ModelTensors:
        """Classifies ``parameters``. Raises ValueError if none is trained.

        If all are frozen and were not given as a module, all count as trained: the caller changes them
        without gradients.
        """
        is_module = isinstance(parameters, torch.nn.Module)
        buffers: dict[str, torch.Tensor] = {}
        if isinstance(parameters, torch.nn.Module):
            buffers = dict(parameters.named_buffers())
            parameters = parameters.named_parameters()
        items: list[Any] = list(parameters.items()) if isinstance(parameters, Mapping) else list(parameters)
        if any(not isinstance(item, tuple) for item in items):
            raise ValueError(
                f"{caller}: expected names with tensors; pass module.named_parameters(), or the module"
            )
        tensors = drop_tied(items)
        trained = {name: tensor for name, tensor in tensors.items() if not is_frozen(tensor)}
        if not trained and not is_module:
            trained = tensors
        if not trained:
            raise ValueError(f"{caller}: expected at least one parameter that requires a gradient, got none")
        frozen = {name: tensor for name, tensor in tensors.items() if name not in trained}
        return cls(caller=caller, trained=trained, frozen=frozen, buffers=drop_tied(buffers.items()))

    def without(self, names: Container[str]) -> ModelTensors:
        """Returns these tensors except for ``names``."""

        def omit_names(tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
            return {name: tensor for name, tensor in tensors.items() if name not in names}

        return ModelTensors(
            caller=self.caller,
            trained=omit_names(self.trained),
            frozen=omit_names(self.frozen),
            buffers=omit_names(self.buffers),
        )

    @property
    def device(self) -> torch.device:
        return next(iter(self.trained.values())).device

    def inference_mode(self) -> torch.inference_mode:
        """Returns the context for making tensors that are changed later.

        It is outside of `torch.inference_mode`, whose tensors cannot be changed outside of it, unless the
        parameters themselves were made in it.
        """
        return torch.inference_mode(any(tensor.is_inference() for tensor in self.trained.values()))

    def check_frozen(self) -> None:
        """Raises ValueError if a parameter that was frozen at the start is trained now."""
        for name, tensor in self.frozen.items():
            if tensor.requires_grad:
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
        torch_group = process_group(group)
        site_place = find_site_place(group, self.device) if hierarchical else None
        gather = GroupGather(torch_group, self.device)
        layouts = gather_settings(self._describe_layout(), gather)  # None if they are equal at all ranks
        check_layouts(self.caller, layouts or [])
        rank = dist.get_rank(torch_group)
        world = dist.get_world_size(torch_group)
        if world == 1:
            return 0, 0

        send: Callable[..., Any]
        if site_place is None:
            send = partial(dist.broadcast, group=torch_group, group_src=0)
            num_copies = broadcast_sends(rank, world)
        else:  # the first rank of each site carries the broadcast between the sites
            site, num_sites, lanes, _ = site_place
            send = partial(broadcast, group=group, group_src=0, codec="none")
            num_copies = broadcast_sends(site, num_sites) if 0 in lanes else 0

        tensors = [get_local_values(tensor) for kind in kinds for tensor in kind.values()]
        num_bytes = 0
        for same_dtype in _group_by_dtype(find_differing(tensors, gather)):
            pieces = Pieces(same_dtype)
            for span in pieces.spans(_BROADCAST_NBYTES // same_dtype[0].element_size()):
                values = pieces.gather(span).to(working_device(self.device))
                num_bytes += _broadcast(values, send, is_source=rank == 0)
                pieces.scatter(span, values)
        return gather.bytes_sent, num_copies * num_bytes

    def _describe_layout(self) -> dict[str, str]:
        """Returns what must be equal at all ranks about each tensor."""
        layout = {name: str(tuple(tensor.shape)) for name, tensor in self.trained.items()}
        for name, tensor in (self.frozen | self.buffers).items():  # copied as they are, so dtypes count, too
            dtype = str(tensor.dtype).removeprefix("torch.")
            layout[name] = f"{tuple(tensor.shape)} {dtype}, not trained"
        return layout


def check_layouts(caller: str, layouts: Sequence[Mapping[str, Any]]) -> None:
    """Raises ValueError if the ranks' descriptions of their tensors, by name, differ."""
    for name in dict.fromkeys(name for layout in layouts for name in layout):
        if values := describe_differences(layouts, name, "rank"):
            raise ValueError(
                f"{caller}: ranks differ in {name!r}: {values}; pass the same model at all ranks"
            )


def digest(tensor: torch.Tensor) -> int:
    """Returns a 56-bit checksum of the tensor's elements; it is not cryptographically secure."""
    pieces = Pieces([tensor.detach()])
    checksums = hashlib.sha256()
    for span in pieces.spans():
        # After Tensor.numpy() the tensor could never be resized again.
        raw = np.from_dlpack(pieces.gather(span).cpu().view(torch.uint8))
        for half in (raw[: len(raw) // 2], raw[len(raw) // 2 :]):  # a checksum has only 32 bits
            checksums.update(_native.crc32c(half).to_bytes(4, "little"))
    return int.from_bytes(checksums.digest()[:7], "little")


def find_differing(tensors: Sequence[torch.Tensor], gather: Gather) -> list[torch.Tensor]:
    """Returns those of ``tensors`` that are not equal at all ranks."""
    digests = [digest(tensor) for tensor in tensors]
    summary = hashlib.sha256(repr(digests).encode()).hexdigest()
    if gather_settings({"digests": summary}, gather) is None:  # equal at all ranks
        return []
    digests_by_rank = gather(torch.tensor(digests, dtype=torch.int64, device="cpu"))
    differs = (digests_by_rank != digests_by_rank[0]).any(0)
    return list(compress(tensors, differs.tolist()))


def get_local_values(tensor: torch.Tensor) -> torch.Tensor:
    """Returns ``tensor`` without autograd; of a sharded one (FSDP2), this rank's shard."""
    detached: Any = tensor.detach()
    values: torch.Tensor = detached.to_local() if hasattr(detached, "device_mesh") else detached
    return values


def get_real_values(tensor: torch.Tensor) -> torch.Tensor:
    """Returns `get_local_values`, with complex numbers as pairs of reals; a lazy conjugate has no view."""
    values = get_local_values(tensor)
    if values.is_complex() and not values.is_conj():
        return values.unsqueeze(-1).view(values.dtype.to_real())
    return values


def _group_by_dtype(tensors: Iterable[torch.Tensor]) -> Iterable[list[torch.Tensor]]:
    groups: dict[tuple[torch.dtype, torch.device], list[torch.Tensor]] = {}
    for tensor in tensors:
        groups.setdefault((tensor.dtype, tensor.device), []).append(tensor)
    return groups.values()


def _broadcast(values: torch.Tensor, send: Callable[[torch.Tensor], object], *, is_source: bool) -> int:
    """Copies the bits of rank 0 over any backend, as a lossless packet if that pays; returns the bytes."""
    dtype = str(values.dtype).removeprefix("torch.")
    if dtype not in DTYPES or values.nbytes < _LOSSLESS_NBYTES:
        send(values.view(torch.uint8))
        return values.nbytes
    encoded = bytearray()
    if is_source:
        encoded = bytearray(encode(values.cpu(), "lossless").to_bytes())
    size = torch.tensor([len(encoded)], dtype=torch.int64, device=values.device)
    send(size)
    if not is_source:
        encoded = bytearray(int(size))
    data = torch.frombuffer(encoded, dtype=torch.uint8).to(values.device)
    send(data)
    if not is_source:
        packet = Packet.from_bytes(data.cpu().numpy(), expect=("lossless", values.shape, dtype))
        with torch.inference_mode(values.is_inference()):
            values.copy_(decode(packet, out=torch.empty_like(values, device="cpu")))
    return size.nbytes + data.nbytes


def is_frozen(tensor: torch.Tensor) -> bool:
    """Returns whether ``tensor`` is a parameter that no optimizer changes."""
    return isinstance(tensor, torch.nn.Parameter) and not tensor.requires_grad


def group_by_size(tensors: Iterable[torch.Tensor], max_nbytes: int) -> Iterator[list[torch.Tensor]]:
    """Yields small tensors in groups of up to ``max_nbytes``, because a call for each would take longer, and
    larger ones alone.
    """
    group: list[torch.Tensor] = []
    num_bytes = 0
    for tensor in tensors:
        if group and num_bytes + tensor.nbytes > max_nbytes:
            yield group
            group = []
            num_bytes = 0
        group.append(tensor)
        num_bytes += tensor.nbytes
    if group:
        yield group


def drop_tied(named: Iterable[tuple[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    """Sorts tensors by name, without tied weights that ``state_dict()`` has under a second name."""
    seen = set()
    tensors = {}
    for name, tensor in sorted(dict(named).items(), key=lambda item: item[0]):
        values = get_local_values(tensor)
        place = values.device, values.data_ptr(), values.shape, values.stride(), values.dtype
        if values.numel() == 0 or place not in seen:
            tensors[name] = tensor
        seen.add(place)
    return tensors
