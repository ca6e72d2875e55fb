"""`DryRun`: counts what dance asks of the simulated GPU, without the arithmetic of large tensors.

Large tensors get addresses but are never touched, so a model of any size needs little memory and time.
"""

from __future__ import annotations

import ctypes
import math
import sys
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any
from unittest import mock

import simulated_nccl
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

import dance
from dance.codecs import _native
from dance.distributed.engine.call_stats import CallStats

_PACKAGE = str(Path(dance.__file__).parent) + "/"
_LARGE_NUMEL = 1 << 16
_FOREACH_NUMEL = 320 * 65536  # that one launch of torch's operations on lists takes
_ALLOCATIONS = ("empty", "empty_like", "empty_strided", "new_empty", "record_stream")
_FILLED_ALLOCATIONS = ("zeros", "new_zeros")


@dataclass
class Tally:
    """What dance has done since a tally began.

    Attributes:
        traffic_nbytes: What the row passes, the products and the look-ahead read and write.
        tile_launches: The thread blocks of each pass over tiles.
        message_numels: The weights of each message.
        collective_nbytes: This rank's input to each collective.
        peak_nbytes: The most GPU memory that dance has held, including what it had before.
    """

    launches: int = 0
    calls: int = 0
    flops: int = 0
    traffic_nbytes: int = 0
    look_ahead_nbytes: int = 0
    tile_launches: list[int] = field(default_factory=list)
    message_numels: list[int] = field(default_factory=list)
    collective_nbytes: list[int] = field(default_factory=list)
    peak_nbytes: int = 0


class DryRun(TorchDispatchMode):
    """Skips torch's operations on large tensors, and all of dance's kernels; see `replace_kernels`."""

    def __init__(self) -> None:
        super().__init__()
        self.tally = Tally()
        self._held_nbytes = 0

    @contextmanager
    def count(self) -> Iterator[Tally]:
        """Begins a new tally, which includes the calls of dance's Python functions within the block."""
        self.tally = tally = Tally(peak_nbytes=self._held_nbytes)

        def count_call(frame: FrameType, event: str, _: object) -> None:
            tally.calls += event == "call" and frame.f_code.co_filename.startswith(_PACKAGE)

        sys.setprofile(count_call)
        try:
            yield tally
        finally:
            sys.setprofile(None)
            self.tally = Tally()

    @contextmanager
    def replace_kernels(self) -> Iterator[None]:
        def launch(*_: object) -> tuple[int, int]:
            self.tally.launches += 1
            return -1, 0  # all values are finite

        def encode(*_: object) -> tuple[int, int]:
            launch()  # a second kernel prepares its report
            return launch()

        enqueue = simulated_nccl.EnqueuingGroup._enqueue

        def communicate(group: Any, name: str, reads: Any, writes: Any, start: Any) -> Any:
            launch()
            self.tally.collective_nbytes.append((reads or writes)[0].nbytes)
            return enqueue(group, name, reads, writes, start)

        def find_nothing(stats: CallStats) -> bool:
            """The flags of a call travel with its packets, whose memory is undefined here."""
            if stats.enqueued is not None:
                stats.enqueued.synchronize()
            return False

        with (
            mock.patch.object(CallStats, "found_nonfinite", find_nothing),
            mock.patch.object(simulated_nccl.EnqueuingGroup, "_enqueue", communicate),
            mock.patch.multiple(
                _native,
                encode=encode,
                decode=launch,
                Reduction=lambda *_: mock.Mock(run=launch, scratch_nbytes=lambda: 64),
                LowRankPasses=lambda **fields: _Passes(self, fields),
            ),
        ):
            yield

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func.is_view or func.namespace != "aten":
            return func(*args, **kwargs)
        name = func.overloadpacket.__name__
        inputs = _list_gpu_tensors(args, kwargs)
        computes = name not in _ALLOCATIONS
        is_large = any(tensor.numel() >= _LARGE_NUMEL for tensor in inputs)
        if name in _FILLED_ALLOCATIONS:
            is_large = math.prod(args[-1]) >= _LARGE_NUMEL
        result = _skip(func, args, kwargs) if computes and is_large else func(*args, **kwargs)
        if not _is_called_by_dance():
            return result
        outputs = _list_gpu_tensors(result)
        if not func._schema.is_mutable:
            for tensor in outputs:
                self._hold(tensor.untyped_storage())
        if computes and (inputs or outputs):
            self._count_operation(name, args, inputs)
        return result

    def _count_operation(self, name: str, args: Any, inputs: list[torch.Tensor]) -> None:
        tally = self.tally
        if name.startswith("_foreach_"):  # it writes its first list
            tally.launches += math.ceil(sum(tensor.numel() for tensor in args[0]) / _FOREACH_NUMEL)
            tally.look_ahead_nbytes += sum(tensor.nbytes for tensor in (*inputs, *args[0]))
        elif name != "copy_" or args[0].data_ptr() != args[1].data_ptr():  # torch skips such a copy
            tally.launches += 1
        if name == "bmm":
            tally.flops += 2 * args[0].numel() * args[1].shape[-1]
            tally.traffic_nbytes += sum(tensor.nbytes for tensor in inputs)

    def _hold(self, storage: torch.UntypedStorage) -> None:
        self._add_memory(storage.nbytes())
        weakref.finalize(storage, self._add_memory, -storage.nbytes())

    def _add_memory(self, num_bytes: int) -> None:
        self._held_nbytes += num_bytes
        self.tally.peak_nbytes = max(self.tally.peak_nbytes, self._held_nbytes)


class _Passes:
    """Counts the core's passes over a message, and finds every gradient ordinary."""

    def __init__(self, run: DryRun, fields: dict[str, Any]) -> None:
        self._run = run
        self._num_tiles = fields["num_tiles"]
        self._verdicts = (ctypes.c_float * (5 * self._num_tiles)).from_address(fields["verdicts"])
        self._numel = fields["numel"]

    def prepare(self) -> None:
        self._run.tally.message_numels.append(self._numel)
        self._run_on_tiles()

    def _run_on_tiles(self) -> None:
        self._run.tally.launches += 1
        self._run.tally.tile_launches.append(self._num_tiles)

    orthonormalize = report = accept_late = _run_on_tiles

    def accept(self) -> None:
        self._run_on_tiles()
        self._verdicts[:] = [1.0, 0.0, 0.0, 1.0, 1.0] * self._num_tiles

    def gather(self, first_tile: int, shape: tuple[int, ...], *_: int) -> None:
        self._run_on_rows(shape, num_accesses=3)

    def scatter(self, first_tile: int, shape: tuple[int, ...], *matrices: int) -> None:
        self._run_on_rows(shape, num_accesses=4 + sum(map(bool, matrices)))

    deduct = gather

    def unpack(self, first_tile: int, shape: tuple[int, ...], *_: int) -> None:
        self._run_on_rows(shape, num_accesses=1)

    def _run_on_rows(self, shape: tuple[int, ...], num_accesses: int) -> None:
        self._run.tally.launches += 1
        self._run.tally.traffic_nbytes += 4 * num_accesses * math.prod(shape)


def _list_gpu_tensors(*values: object) -> list[torch.Tensor]:
    return [leaf for leaf in tree_leaves(values) if isinstance(leaf, torch.Tensor) and leaf.is_cuda]


def _skip(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Returns what the operation would, with undefined values."""
    if func._schema.is_mutable:
        return kwargs.get("out", args[0]) if func._schema.returns else None
    device = kwargs.get("device") or _list_gpu_tensors(args)[0].device
    meta_args = tree_map_only(torch.Tensor, lambda tensor: torch.empty_like(tensor, device="meta"), args)
    result = func(*meta_args, **(kwargs | {"device": "meta"} if "device" in kwargs else kwargs))
    return tree_map_only(torch.Tensor, lambda tensor: torch.empty_like(tensor, device=device), result)


def _is_called_by_dance() -> bool:
    frame: FrameType | None = sys._getframe()
    while frame is not None and not frame.f_code.co_filename.startswith(_PACKAGE):
        frame = frame.f_back
    return frame is not None
