"""Send and receive over NCCL, where both ranks must know the size of a message.

A message consists of a payload, and one byte that says whether the tensor was finite.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

import torch
import torch.distributed as dist

from dance.codecs import Codec
from dance.codecs.coding import decode, encode
from dance.codecs.packet import Packet
from dance.distributed.devices.streams import record_event
from dance.integrations.any_program.messages import Message
from dance.integrations.any_program.work import Pending, StreamWork, make_holder


@dataclass
class _Receive:
    """The bytes ``data`` that will arrive, a packet of their layout, and the program's tensor."""

    data: torch.Tensor
    packet: Packet
    tensor: torch.Tensor


@dataclass
class _Batch:
    """The messages that NCCL launches together, as in `batch_isend_irecv`; ``tensors`` must stay alive."""

    tensors: list[torch.Tensor] = field(default_factory=list)
    receives: list[_Receive] = field(default_factory=list)


OPEN_BATCHES: dict[dist.ProcessGroup, _Batch] = {}


def send(message: Message, codec: Codec) -> torch.ScriptObject:
    """Encodes the tensor and starts to send it; returns torch's boxed handle."""
    tensor = message.tensor
    payload = encode(tensor, codec, nonfinite="zero").payload
    is_finite = torch.stack(tensor.aminmax()).isfinite().all()  # without a mask of the tensor's size
    data = torch.cat([payload, is_finite.reshape(1).to(torch.uint8)])
    if message.group in OPEN_BATCHES:
        OPEN_BATCHES[message.group].tensors.append(data)
    message.counter.add("pairs", raw_bytes=tensor.nbytes, bytes_sent=data.nbytes)
    return message.post(data)


def receive(message: Message, codec: Codec) -> Pending | torch.ScriptObject:
    """Returns a handle that decodes; within a batch torch's own, since the batch's handle decodes."""
    tensor = message.tensor
    packet = encode(tensor, codec, nonfinite="zero")  # only for its layout and its memory
    reception = _Receive(packet.payload.new_empty(len(packet.payload) + 1), packet, tensor)
    boxed_work = message.post(reception.data)
    message.counter.add("pairs", raw_bytes=0, bytes_sent=0)
    batch = OPEN_BATCHES.get(message.group)
    if batch is None:
        return StreamWork([tensor], partial(_decode, [reception], tensor.device), dist.Work.unbox(boxed_work))
    batch.tensors.append(tensor)
    batch.receives.append(reception)
    return boxed_work


def _decode(receives: Sequence[_Receive], device: torch.device) -> torch.cuda.Event:
    """Decodes into the program's tensors in the current stream, and returns the event after that.

    A tensor that was not finite at the sender is filled with NaN.
    """
    stream = torch.cuda.current_stream(device)
    for reception in receives:
        reception.data.record_stream(stream)
        reception.packet.payload.record_stream(stream)
        reception.packet.payload.copy_(reception.data[:-1])
        with torch.inference_mode(reception.tensor.is_inference()):
            decode(reception.packet, out=reception.tensor)
            reception.tensor.masked_fill_(reception.data[-1:] == 0, torch.nan)
    return record_event(device)


def start_batch(original: Callable[..., None], group: dist.ProcessGroup, device: torch.device) -> None:
    """Calls torch's ``original`` start of a batch, and notes that NCCL launches nothing until its end."""
    original(group, device)
    OPEN_BATCHES[group] = _Batch()


def end_batch(
    original: Callable[..., dist.Work | None], group: dist.ProcessGroup, device: torch.device
) -> dist.Work | None:
    """Launches a batch; returns a handle that also decodes what it receives."""
    batch = OPEN_BATCHES.pop(group, _Batch())
    work = original(group, device)
    if not batch.tensors:
        return work
    if work is None:  # a synchronous batch, in the current stream
        _decode(batch.receives, device)
        return None
    return make_holder(
        StreamWork(batch.tensors, partial(_decode, batch.receives, device), work), has_future=False
    )
