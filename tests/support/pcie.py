"""Counts the copies between a simulated GPU and the host, in all threads of this process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from unittest import mock

import torch


@dataclass
class Copies:
    """The ``sizes`` of all copies, and of those that blocked in the stream of the training."""

    sizes: list[int] = field(default_factory=list)
    blocking_sizes: list[int] = field(default_factory=list)


@contextmanager
def count_copies(device: torch.device) -> Iterator[Copies]:
    """Records the copies made during the block; the current stream is that of the training."""
    copies = Copies()
    training_stream = torch.cuda.current_stream(device)

    def wrap(name):
        method = getattr(torch.Tensor, name)

        def counted(tensor, *args, **options):
            result = method(tensor, *args, **options)
            source = args[0] if name == "copy_" else tensor
            if source.is_cuda != result.is_cuda:
                copies.sizes.append(result.nbytes)
                if not options.get("non_blocking") and torch.cuda.current_stream(device) == training_stream:
                    copies.blocking_sizes.append(result.nbytes)
            return result

        return counted

    with ExitStack() as stack:
        for name in ("to", "cpu", "cuda", "copy_"):
            stack.enter_context(mock.patch.object(torch.Tensor, name, wrap(name)))
        yield copies
