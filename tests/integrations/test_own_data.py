"""Data that differs between ranks is neither sent nor divided; one dataset in two orders is refused."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable, Iterator
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset
from trainers import LINE, at_ranks, lit, prepared, rows, trainer_of

from dance.integrations import fingerprints

pytestmark = [pytest.mark.processes, pytest.mark.slow]

GRADIENTS = {"codec": "int8"}
Row = dict[str, Any]


class Stream(IterableDataset):
    def __init__(self, examples: list[Row]) -> None:
        self.examples = examples

    def __iter__(self) -> Iterator[Row]:
        return iter(self.examples)


class SizedStream(Stream):
    def __len__(self) -> int:
        return len(self.examples)


class ShuffledStream(Stream):
    def __iter__(self) -> Iterator[Row]:
        return iter(random.sample(self.examples, len(self.examples)))


class EndlessStream(Stream):
    def __iter__(self) -> Iterator[Row]:
        return itertools.cycle(self.examples)


class Augmented(Dataset):
    def __init__(self, examples: list[Row]) -> None:
        self.examples = examples

    def __len__(self) -> int:
        return len(self.examples)

    def __getitem__(self, index: int) -> Row:
        return self.examples[index] | {"noise": torch.randn(2)}


def list_ids(examples: Iterable[Row]) -> list[int]:
    return [example["labels"] for example in examples]


def read_in_a_loop(rank: int, line: Row) -> None:
    fingerprints._MAX_STREAM_SCAN_S = 0.1
    accelerator, _, _ = prepared(line)

    def read(data: Any) -> list[int]:
        batches = itertools.islice(accelerator.prepare(DataLoader(data, 2)), 4)
        return sorted(torch.cat([batch["labels"] for batch in batches]).tolist())

    rank_rows = rows(8, 100 * rank)
    for kind in (list, Augmented, Stream, SizedStream, ShuffledStream, EndlessStream):
        assert read(kind(rank_rows)) == list_ids(rank_rows), kind
    fingerprints._MAX_STREAM_SCAN_S = fingerprints._WARMUP_S = 100.0
    reordered = rows(8, 500)[:: 1 - 2 * rank]
    for kind in (list, Augmented, Stream):
        with pytest.raises(ValueError, match="in different orders"):
            read(kind(reordered))
    fingerprints._WARMUP_S = -1.0
    with pytest.warns(Warning, match="in time"):
        assert len(read(rows(8, 600 + rank))) == 8


@pytest.mark.parametrize("line", [LINE, GRADIENTS])
def test_a_loop_divides_only_data_with_the_same_examples(line: Row) -> None:
    at_ranks(read_in_a_loop, line)


def train_on_equal_lengths(rank: int) -> None:
    rank_rows = rows(8, 100 * rank)
    models = []
    for kind in (list, SizedStream):
        trainer = trainer_of(
            kind(rank_rows), GRADIENTS, kind(rank_rows), num_train_epochs=1, eval_strategy="epoch"
        )
        trainer.train()
        models.append(trainer.model)
    trainer, module = lit(max_epochs=1)
    trainer.fit(module, DataLoader(rank_rows, 2), DataLoader(rank_rows, 2))
    for model in (*models, module.net):
        assert sorted(model.seen[True]) == model.seen[False] == list_ids(rank_rows)


def test_trainers_use_all_of_different_data_of_equal_length() -> None:
    at_ranks(train_on_equal_lengths)


def evaluate_streams(rank: int) -> None:
    shards = [rows(3), rows(9, 100)]
    rank_rows = shards[min(rank, 1)]
    all_ids = list_ids(itertools.chain(*shards))
    trainer = trainer_of(rows(6), max_steps=1)
    trainer.train()
    assert sorted(trainer.predict(Stream(rank_rows)).label_ids) == all_ids
    assert set(trainer.model.seen[False]) <= set(list_ids(rank_rows))

    accelerator, model, _ = prepared(GRADIENTS)
    loader = accelerator.prepare(DataLoader(Stream(rank_rows), 2))
    model.eval()
    ids = []
    for batch in loader:
        labels = batch.pop("labels")
        assert set(labels.tolist()) <= set(list_ids(rank_rows))
        gathered = accelerator.gather_for_metrics(labels).tolist()
        assert accelerator.gather_for_metrics(labels.tolist()) == gathered
        ids += gathered
    assert sorted(ids) == all_ids


def test_each_example_of_different_streams_is_evaluated_once_where_it_is() -> None:
    at_ranks(evaluate_streams, world=3)
