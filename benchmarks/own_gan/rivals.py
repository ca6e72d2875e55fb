"""Central training, pooling, FL-GAN and MD-GAN, in one process. Their messages are counted.

They send float32, unless they are given codecs. A loss is the mean over all sites. That scales each site's
gradients by a constant, which Adam cancels.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

import torch
from torch import Tensor, nn

import dance
from benchmarks.own_gan.gans import join_networks, make_gan
from benchmarks.own_gan.images import Images, divide_train_images, join_images
from benchmarks.own_gan.outcome import MovingAverage, Outcome, count_bytes
from benchmarks.own_gan.stack import Stack
from benchmarks.own_gan.tasks import Task

FL_GAN_EVERY = 10  # steps between two averages


@dataclass(frozen=True, kw_only=True)
class MdGanCodecs:
    """None is float32 without a header."""

    image: str | None = None
    feedback: str | None = None
    discriminator: str | None = None


_FLOAT32 = MdGanCodecs()


class _Wire:
    """Passes tensors through codecs, and counts their bytes."""

    def __init__(self) -> None:
        self.nbytes = 0
        self._messages = 0

    def carry(self, parts: Tensor, codec: str | None) -> Tensor:
        """Returns what the receivers get; each index of the first dimension is a message."""
        if codec is None:
            self.nbytes += parts.nbytes
            return parts.detach()
        received = torch.empty_like(parts)
        for index, part in enumerate(parts.detach()):
            self._messages += 1
            packet = dance.encode(part, codec, seed=self._messages)
            self.nbytes += packet.nbytes
            received[index] = dance.decode(packet)
        return received


class _Averager:
    """Sets a server's network and its copies at the sites to their mean.

    With a codec the parameters travel as changes, with error feedback in both directions. Buffers are exact.
    """

    def __init__(self, server: nn.Module, sites: Stack, codec: str | None) -> None:
        self.nbytes = 0.0
        """Per site."""
        self._server = server
        self._sites = sites
        self._feedback = None if codec is None else dance.ErrorFeedback(codec)

    def average(self) -> None:
        if self._feedback is None:
            self.nbytes += 2 * count_bytes(self._server.state_dict())
        else:
            self._exchange_changes(self._feedback)
            self.nbytes += 2 * count_bytes(dict(self._server.named_buffers()))
        self._server.load_state_dict(self._sites.average())

    def _exchange_changes(self, feedback: dance.ErrorFeedback) -> None:
        shared = torch.cat([parameter.detach().flatten() for parameter in self._server.parameters()])
        changes = _read_weights(self._sites) - shared
        uploads = [feedback.encode(change, f"site {site}") for site, change in enumerate(changes)]
        mean = torch.stack([dance.decode(packet) for packet in uploads]).mean(0)
        download = feedback.encode(mean, "server")
        _write_weights(self._sites, (shared + dance.decode(download)).expand_as(changes))
        self.nbytes += sum(packet.nbytes for packet in uploads) / len(uploads) + download.nbytes


def train_central(task: Task, seed: int) -> Outcome:
    (images,) = divide_train_images(task)
    gan = make_gan(task, seed)
    average = MovingAverage(task, gan.g)
    start_s = time.process_time()
    for step in range(1, task.steps + 1):
        gan.step(images.draw(task.total_batch))
        average.update(step)
    return Outcome(average.snapshots, timings=_time_step(task, start_s))


def train_pooled(task: Task, seed: int) -> Outcome:
    """Each site trains alone, and sends its generator once."""
    parts = divide_train_images(task)
    initial = make_gan(task, seed)
    generators = Stack(initial.g, task.sites)
    gan = join_networks(task, generators, Stack(initial.d, task.sites))
    average = MovingAverage(task, generators.network)
    start_s = time.process_time()
    for step in range(1, task.steps + 1):
        gan.step(_draw_batches(task, parts))
        average.update(step)
    snapshots = [generators.split_state(state) for (state,) in average.snapshots]
    return Outcome(snapshots, count_bytes(initial.g.state_dict()), _time_step(task, start_s))


def train_fl_gan(task: Task, seed: int, codec: str | None = None) -> Outcome:
    """A server averages whole GANs (Hardy et al. 2019)."""
    parts = divide_train_images(task)
    server = make_gan(task, seed)
    generators = Stack(server.g, task.sites)
    discriminators = Stack(server.d, task.sites)
    gan = join_networks(task, generators, discriminators)
    averagers = [_Averager(server.g, generators, codec), _Averager(server.d, discriminators, codec)]
    average = MovingAverage(task, server.g)
    start_s = time.process_time()
    for step in range(1, task.steps + 1):
        gan.step(_draw_batches(task, parts))
        if step % FL_GAN_EVERY == 0 or step == task.steps:
            for averager in averagers:
                averager.average()
        average.update(step)
    return Outcome(average.snapshots, sum(each.nbytes for each in averagers), _time_step(task, start_s))


def train_md_gan(task: Task, seed: int, codecs: MdGanCodecs = _FLOAT32) -> Outcome:
    """A server's generator plays against discriminators that swap places (Hardy et al. 2019).

    Each site gets a batch of its own, for both steps. The server generates them as one batch.
    """
    parts = divide_train_images(task)
    server = make_gan(task, seed)
    discriminators = Stack(server.d, task.sites)
    gan = join_networks(task, server.g, discriminators)
    average = MovingAverage(task, server.g)
    epoch_steps = len(parts[0]) // task.site_batch
    wire = _Wire()
    sites_s = 0.0
    start_s = time.process_time()
    for step in range(1, task.steps + 1):
        real = _draw_batches(task, parts)
        if task.network == "pix2pix":  # its generator takes the sites' drawings
            wire.nbytes += real.conditions.nbytes
        fake = gan.generate(real.conditions)
        batches = wire.carry(torch.unflatten(fake, 0, (task.sites, -1)), codecs.image).requires_grad_()

        arrival_s = time.process_time()
        gan.step_discriminator(real, batches.flatten(0, 1))
        gan.step_generator(real, batches.flatten(0, 1))  # stops at the batches, so the generator stays
        assert batches.grad is not None
        feedback = wire.carry(batches.grad, codecs.feedback)
        if step % epoch_steps == 0:
            parts = [parts[site] for site in torch.randperm(task.sites).tolist()]
            _write_weights(discriminators, wire.carry(_read_weights(discriminators), codecs.discriminator))
            wire.nbytes += count_bytes(dict(discriminators.named_buffers()))
        sites_s += time.process_time() - arrival_s

        torch.autograd.backward(fake, feedback.flatten(0, 1))
        gan.g_adam.step()
        average.update(step)
    server_s = time.process_time() - start_s - sites_s
    timings = {"step_cpu_s": (server_s + sites_s / task.sites) / task.steps}
    return Outcome(average.snapshots, wire.nbytes / task.sites, timings)


def _time_step(task: Task, start_s: float) -> dict[str, float]:
    """Returns the CPU time of a step since ``start_s``, as if the sites had worked side by side."""
    return {"step_cpu_s": (time.process_time() - start_s) / task.sites / task.steps}


def _read_weights(stack: Stack) -> Tensor:
    """Returns a row with the parameters of each copy."""
    return torch.cat([parameter.detach().flatten(1) for parameter in stack.parameters()], 1)


def _write_weights(stack: Stack, rows: Tensor) -> None:
    sizes = [parameter[0].numel() for parameter in stack.parameters()]
    for parameter, part in zip(stack.parameters(), rows.split_with_sizes(sizes, 1), strict=True):
        parameter.detach().copy_(part.reshape(parameter.shape))


def _draw_batches(task: Task, parts: list[Images]) -> Images:
    return join_images([images.draw(task.site_batch) for images in parts])
