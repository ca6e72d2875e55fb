"""The division of epochs among nodes that come and go, with the product's readers and without processes."""

from __future__ import annotations

import random
from collections import Counter

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from dance.distributed.members import Machine
from dance.errors import PeerError
from dance.synchronous import streaming
from dance.synchronous.ddp.division import Division
from dance.synchronous.ddp.reader import QueueReader


def make_readers(node, size, batch_size, num_ranks=1, **options):
    loader = DataLoader(range(size), batch_size, **options)
    return [QueueReader(loader, Machine(rank, range(num_ranks)), node) for rank in range(num_ranks)]


def take_step(division, readers, accumulation, lost=(), unaware_of=()):
    """Returns the examples of the nodes that are not ``lost`` within the step."""
    examples = []
    for node, ranks in readers.items():
        known_nodes = [other for other in readers if node in unaware_of or other not in unaware_of]
        for reader in ranks:
            reader.begin_step(division, known_nodes)
            batches = [reader.read() for _ in range(accumulation[node])]
            examples += [] if node in lost else torch.cat(batches).tolist()
    readings = {node: ranks[0].reading for node, ranks in readers.items() if node not in lost}
    read_counts = {node: reading.num_read for node, reading in readings.items()}
    division.advance(read_counts, {node: reading.appetite for node, reading in readings.items()})
    return examples


@pytest.mark.parametrize("seed", range(40))
def test_an_epoch_has_each_example_and_repeats_some_only_in_its_last_steps(seed):
    rng = random.Random(seed)
    size = rng.randint(400, 900)
    shapes = {node: (rng.randint(1, 8), rng.randint(1, 3)) for node in range(4)}
    accumulation = {node: rng.randint(1, 2) for node in shapes}
    readers = {node: make_readers(node, size, *shapes[node], shuffle=True) for node in (0, 1, 2)}
    division = Division()
    steps = []
    while not division.is_over(drops_last=False):
        absent = [node for node in shapes if node not in readers]
        new = [rng.choice(absent)] if steps and absent and rng.random() < 0.2 else []
        lost = [rng.choice(list(readers))] if len(readers) > 1 and rng.random() < 0.2 else []
        readers |= {node: make_readers(node, size, *shapes[node], shuffle=True) for node in new}
        steps.append(take_step(division, readers, accumulation, lost, unaware_of=new))
        readers = {node: ranks for node, ranks in readers.items() if node not in lost}
        copy = Division()
        copy.load_state_dict(division.state_dict())
        division = copy
    assert set().union(*steps) == set(range(size))
    # A step has at most 4 x 8 x 3 x 2 examples, and a new node gets a quarter of what is left, or less.
    early_examples = [example for step in steps for example in step][: size - 4 * 2 * 8 * 3 * 2]
    assert len(set(early_examples)) == len(early_examples)


@pytest.mark.parametrize("sizes", [(1, 1), (1, 1, 1), (2, 2)])
@pytest.mark.parametrize("drop_last", [False, True])
def test_equal_nodes_have_the_steps_of_a_distributed_sampler(sizes, drop_last):
    world = sum(sizes)
    samplers = [DistributedSampler(range(132), world, rank, seed=5) for rank in range(world)]
    options = {"sampler": samplers[0], "drop_last": drop_last}
    readers = {node: make_readers(node, 132, 7, size, **options) for node, size in enumerate(sizes)}
    division = Division()
    for epoch in range(2):
        for sampler in samplers:
            sampler.set_epoch(epoch)
        loaders = [DataLoader(range(132), 7, sampler=each, drop_last=drop_last) for each in samplers]
        for batches in zip(*loaders, strict=True):
            assert not division.is_over(drops_last=drop_last)
            examples = take_step(division, readers, dict.fromkeys(readers, 1))
            assert Counter(examples) == Counter(torch.cat(batches).tolist())
        assert division.is_over(drops_last=drop_last)
        division.go_to_epoch(epoch + 1)


def test_the_batches_of_a_custom_sampler_stay_whole():
    batches = [list(range(start * start, (start + 1) ** 2)) for start in range(12)]
    loader = DataLoader(range(144), batch_sampler=batches)
    readers = {node: [QueueReader(loader, Machine(), node)] for node in (0, 1)}
    division = Division()
    steps = [take_step(division, readers, {0: 1, 1: 1}) for _ in range(6)]
    assert steps == [first + second for first, second in zip(batches[::2], batches[1::2], strict=True)]


def test_a_state_travels_in_bounded_messages_and_keeps_its_layouts(monkeypatch):
    monkeypatch.setattr(streaming, "_MESSAGE_NBYTES", 256)
    tensors = {
        "image": torch.randn(4, 5, 6, 7).to(memory_format=torch.channels_last),
        "gaps": torch.arange(300)[::3],
        "empty": torch.empty(0, 3),
        "scalar": torch.tensor(2.0, dtype=torch.bfloat16),
    }
    messages = list(streaming.iterate_messages(tensors))
    assert max(sum(part["values"].nbytes for part in message["slices"]) for message in messages) == 256
    arrived = streaming.collect_tensors(iter(messages).__next__, tensors, 5000)
    torch.testing.assert_close(arrived, tensors, rtol=0, atol=0)
    assert arrived["image"].stride() == tensors["image"].stride()
    with pytest.raises(PeerError, match="larger state"):
        streaming.collect_tensors(iter(messages).__next__, tensors, 4000)
