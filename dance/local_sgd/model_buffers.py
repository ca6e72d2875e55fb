"""Averages a model's buffers, such as the statistics of BatchNorm, uncompressed beside its parameters."""

from __future__ import annotations

from collections.abc import Mapping

import torch

from dance.distributed.engine.buffers import EXACT, EncodeBuffer
from dance.local_sgd.message import Message
from dance.local_sgd.model import Tensors, TrackedModel
from dance.local_sgd.vectors import Vector, make_full_spans


def add_buffers(
    message: Message,
    buffers: Mapping[str, torch.Tensor],
    model_device: torch.device,
    coding_device: torch.device,
) -> EncodeBuffer:
    """Copies ``buffers`` into ``message``; returns the vector that the all-reduce replaces by their means."""
    message.buffers = {name: buffer.to(model_device, copy=True) for name, buffer in buffers.items()}
    spans = make_full_spans(message.buffers)
    message.buffer_means = Vector.from_tensors(spans, message.buffers, coding_device)
    return EncodeBuffer(EXACT, message.buffer_means.values)


def apply_buffer_means(message: Message, model: TrackedModel) -> Tensors:
    """Sets the model's buffers to their means, plus their change during a delay; returns the means."""
    if message.buffer_means is None:
        return {}
    means = {}
    buffers = model.averaged_buffers()
    for name, flat_mean in message.buffer_means.by_name().items():
        sent_buffer = message.buffers[name]
        mean = flat_mean.view_as(sent_buffer).to(sent_buffer.device)
        means[name] = mean.to(sent_buffer.dtype)
        buffer = buffers.get(name)
        if buffer is None or buffer.shape != sent_buffer.shape:  # it was removed or resized meanwhile
            continue
        new_value = mean
        if message.is_delayed:
            change = buffer.to(mean) - sent_buffer.float()
            new_value = change + mean
        with torch.inference_mode(buffer.is_inference()):
            buffer.copy_(new_value)
    return means
