"""A hook of DDP that sends gradients in a codec of hivemind, by hivemind's own code.

The messages go over gloo. That spares hivemind its matchmaking and its daemon, and sends as many bytes as its
all-reduce of two peers.
"""

# No `from __future__ import annotations`: DDP compares the annotations of a hook with these types.

from typing import Any

import torch
import torch.distributed as dist
from hivemind import compression
from hivemind.averaging.partition import DEFAULT_PART_SIZE_BYTES
from hivemind.proto.runtime_pb2 import Tensor as Message
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from dance.ddp.hook import GradBucket


def attach_hivemind(ddp: DistributedDataParallel, codec: str) -> None:
    ddp.register_comm_hook(getattr(compression, codec)(), _average)


def _average(codec: Any, bucket: GradBucket) -> Future[torch.Tensor]:
    """Encodes each tensor singly and in parts, as hivemind does. Encoding overlaps with sending."""
    world = dist.get_world_size()
    transfers = []
    for grad in bucket.gradients():
        for part in grad.view(-1).split(DEFAULT_PART_SIZE_BYTES // grad.element_size()):
            message = codec.compress(part, compression.CompressionInfo.from_tensor(part))
            sent = torch.frombuffer(bytearray(message.SerializeToString()), dtype=torch.uint8)
            received = [torch.empty_like(sent) for _ in range(world)]
            transfers.append((part, received, dist.all_gather(received, sent, async_op=True)))
    for part, received, work in transfers:
        work.wait()
        part.zero_()
        for data in received:
            part.add_(codec.extract(Message.FromString(data.numpy().tobytes())), alpha=1 / world)
    future: Future[torch.Tensor] = Future()
    future.set_result(bucket.buffer())
    return future
