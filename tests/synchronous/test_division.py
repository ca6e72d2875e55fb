"""The division of epochs among nodes that come and go, with the product's readers and without processes."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from fractions import Fraction

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from dance.distributed.members import Machine
from dance.errors import PeerError
from dance.synchronous import streaming
from dance.synchronous.ddp.division import Division
from dance.synchronous.ddp.places import Source
from dance.synchronous.ddp.reader import QueueReader, StreamReader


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
    present = {node: ranks[0] for node, ranks in readers.items() if node not in lost}
    sources = {node: reader.source for node, reader in present.items()}
    division.advance(sources, {node: reader.reading for node, reader in present.items()})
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
    while not division.is_over(Source()):
        absent = [node for node in shapes if node not in readers]
        new = [rng.choice(absent)] if steps and absent and rng.random() < 0.2 else []
        lost = [rng.choice(list(readers))] if len(readers) > 1 and rng.random() < 0.2 else []
        readers |= {node: make_readers(node, size, *shapes[node], shuffle=True) for node in new}
        steps.append(take_step(division, readers, accumulation, lost, unaware_of=new))
        readers = {node: ranks for node, ranks in readers.items() if node not in lost}
        division = reload(division)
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
            assert not division.is_over(readers[0][0].source)
            examples = take_step(division, readers, dict.fromkeys(readers, 1))
            assert Counter(examples) == Counter(torch.cat(batches).tolist())
        assert division.is_over(readers[0][0].source)
        division.go_to_epoch(epoch + 1)


def test_the_batches_of_a_custom_sampler_stay_whole():
    batches = [list(range(start * start, (start + 1) ** 2)) for start in range(12)]
    loader = DataLoader(range(144), batch_sampler=batches)
    readers = {node: [QueueReader(loader, Machine(), node)] for node in (0, 1)}
    division = Division()
    steps = [take_step(division, readers, {0: 1, 1: 1}) for _ in range(6)]
    assert steps == [first + second for first, second in zip(batches[::2], batches[1::2], strict=True)]


class Numbers(IterableDataset):
    def __iter__(self):
        return iter(range(1000, 1 << 20))


def reload(division):
    copy = Division()
    copy.load_state_dict(division.state_dict())
    return copy


@pytest.mark.parametrize("seed", range(10))
def test_each_source_is_divided_among_its_nodes_and_keeps_its_place_while_they_are_away(seed):
    rng = random.Random(seed)
    datasets = {"a": range(400), "b": range(400, 800), "stream": Numbers()}
    names = ["a", "a", "b", "stream", "stream"]

    def make_reader(node):
        reader_type = StreamReader if names[node] == "stream" else QueueReader
        reader = reader_type(DataLoader(datasets[names[node]], 2), Machine(), node)
        reader.source = replace(reader.source, name=names[node], accumulation=2)
        reader.find_source = lambda other: make_reader(other).source
        return reader

    readers = {node: [make_reader(node)] for node in (0, 3)}
    division = Division()
    examples = []
    num_skipped = 0
    while len({example for example in examples if example < 800}) < 800:
        absent = [node for node in range(5) if node not in readers]
        new = [rng.choice(absent)] if examples and absent and rng.random() < 0.3 else []
        lost = [rng.choice(list(readers))] if examples and len(readers) > 1 and rng.random() < 0.2 else []
        readers |= {node: [make_reader(node)] for node in new}
        examples += take_step(division, readers, dict.fromkeys(readers, 2), lost, unaware_of=new)
        readers = {node: ranks for node, ranks in readers.items() if node not in lost}
        num_skipped += 4 * sum(names[node] == "stream" for node in lost)
        division = reload(division)
    for name in "ab":  # only the last steps of an epoch may repeat examples
        early_examples = [example for example in examples if example in datasets[name]][: 400 - 16]
        assert len(set(early_examples)) == len(early_examples)
    streamed = [example for example in examples if example >= 1000]
    assert len(set(streamed)) == len(streamed) >= max(streamed) - 999 - num_skipped


@pytest.mark.parametrize(
    ("former", "epoch", "first_examples", "unread"),
    [
        ({"first_epoch": 1.5}, 1, [8, 9, 10, 11], range(8, 15)),
        ({"first_epoch": 2.0}, 2, [0, 2, 1, 3], range(15)),
        ({"cursors": {"key": {"position": 13, "returned": [10]}}}, 1, [4, 5, 10, 11], [4, 5, *range(10, 15)]),
    ],
)
def test_a_checkpoint_that_counts_batches_keeps_its_place(former, epoch, first_examples, unread):
    readers = {node: make_readers(node, 15, 2) for node in (0, 1)}
    for [reader] in readers.values():
        reader.source = replace(reader.source, size=15, former_name="key")
    division = Division()
    division.former = former
    steps = [take_step(division, readers, {0: 1, 1: 1})]
    assert (steps[0], division.progress) == (first_examples, epoch + 1 - Fraction(len(unread) - 4, 15))
    while not division.is_over(Source()):
        steps.append(take_step(division, readers, {0: 1, 1: 1}))
    assert set(unread) <= set().union(*steps)
    assert len(steps) == -(-len(unread) // 4)


@pytest.mark.parametrize("name", ["common", "that of a trainer's examples"])
def test_the_queues_of_version_0_13_keep_their_place(name):
    readers = {node: make_readers(node, 12, 2) for node in (0, 1)}
    for [reader] in readers.values():
        reader.source = replace(reader.source, name=name, size=12)
    division = Division()
    queues = {"queues": {0: [(2, 6)], 1: [(8, 12)]}, "appetites": {0: 2, 1: 2}}
    division.load_state_dict({"epoch": 3, "size": 12, "num_columns": 2, **queues})
    assert take_step(division, readers, {0: 1, 1: 1}) == [4, 6, 5, 7]
    assert division.progress == 3 + Fraction(8, 12)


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
