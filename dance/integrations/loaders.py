"""The data loaders of Accelerate: every rank reads its batches itself, and uses all data of its own."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sized
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import Literal

import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.data_loader import BatchSamplerShard, DataLoaderShard
from accelerate.utils import recursively_apply, send_to_device
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from dance.base.patching import PatchSet
from dance.integrations.extra_batches import draw_extra_batches
from dance.integrations.own_data import Shares, compare_datasets, compare_streams
from dance.integrations.run import Run
from dance.integrations.stream_evaluation import StreamEvaluation
from dance.integrations.streams import divide_stream

_MAX_UNUSED_BATCHES = 1024  # batches in a row without a step; a loop may accumulate gradients by itself


class Loaders:
    """Changes the loaders that ``accelerator`` prepares from now on.

    Attributes:
        purpose: That of the loaders that are prepared now. With None, a pass over a loader is an evaluation
            if all trained models are in evaluation mode when it begins.
        has_own_stream: Whether the ranks train on different streams, whose epochs may end at different steps.
    """

    def __init__(self, accelerator: Accelerator, run: Run) -> None:
        self.purpose: Literal["training", "evaluation"] | None = None
        self.has_own_stream = False
        self._accelerator = accelerator
        self._run = run
        run.patches.wrap(accelerator, "prepare_data_loader", self._prepare)
        run.patches.wrap(accelerator, "gather_for_metrics", self._gather_for_metrics)
        run.patches.wrap(accelerator, "skip_first_batches", _skip_first_batches)

    def _prepare(
        self,
        original: Callable[..., DataLoaderShard],
        loader: DataLoader[object],
        *args: object,
        **kwargs: object,
    ) -> DataLoaderShard:
        """Prepares ``loader`` for this rank to read, unless the program has set ``dispatch_batches``."""
        prepare = partial(original, loader, *args, **kwargs)
        if self._accelerator.dispatch_batches or getattr(loader, "_is_accelerate_prepared", False):
            return prepare()
        if isinstance(loader.dataset, IterableDataset):
            return self._prepare_stream(prepare, loader, loader.dataset)
        with self._without_dispatch():
            prepared_loader = prepare()
        self._divide_examples(prepared_loader)
        return self._follow_passes(prepared_loader)

    def _prepare_stream(
        self,
        prepare: Callable[[], DataLoaderShard],
        loader: DataLoader[object],
        stream: IterableDataset[object],
    ) -> DataLoaderShard:
        """Prepares the loader of a stream.

        Accelerate lets rank 0 read it, and *dispatch* its examples to the others. A comparison sees only some
        examples, so that happens only with ``own_data=False``.
        """
        # A Trainer needs max_steps for a stream without a length.
        has_fixed_steps = self.purpose == "training" and not isinstance(stream, Sized)
        batch_size = None if self.purpose == "evaluation" else loader.batch_size or 1
        would_dispatch = self._accelerator.dispatch_batches is None
        shares = compare_streams(
            self._run,
            stream,
            has_fixed_steps=has_fixed_steps,
            batch_size=batch_size,
            is_divided=not would_dispatch,
        )
        trains_locally = self._run.is_local and self.purpose != "evaluation"
        may_dispatch = self._run.own_data is False and not trains_locally
        if not shares.has_own_data and (may_dispatch or not would_dispatch):
            return prepare()
        with self._without_dispatch():
            prepared_loader = prepare()
        self._divide_stream(prepared_loader, stream, shares)
        prepared_loader = self._follow_passes(prepared_loader)
        if self.purpose == "evaluation" or (self.purpose is None and would_dispatch):
            prepared_loader.stream_evaluation = StreamEvaluation(loader, shares, self._run)
        return prepared_loader

    @contextmanager
    def _without_dispatch(self) -> Iterator[None]:
        """Within the block Accelerate prepares loaders that every rank reads itself."""
        with PatchSet() as patches:
            patches.set(self._accelerator.dataloader_config, "dispatch_batches", False)
            yield

    def _follow_passes(self, prepared_loader: DataLoaderShard) -> DataLoaderShard:
        """Replaces the loader that was prepared last by one that tells when a pass over it begins."""
        if type(prepared_loader) is not DataLoaderShard:
            return prepared_loader
        begin_pass = partial(self._begin_pass, self.purpose)
        loader = _Loader.convert(prepared_loader, begin_pass)
        self._accelerator._dataloaders[-1] = loader
        if self.purpose is None and self._run.has_extra_steps:  # the program's own loop takes them
            loader.extra_batches = _ExtraBatches(loader, self._run)
        return loader

    def _begin_pass(self, purpose: str | None) -> bool:
        """Returns whether a pass is an evaluation. In the program's own loop it then averages the models."""
        if purpose is not None:
            return purpose == "evaluation"
        run = self._run
        if not run.models or any(model.training for model in run.models):
            # Lets local SGD notice weights that the program has replaced, which it averages uncompressed.
            run.averaging.find_swaps()
            return False
        run.averaging.sync_if_all("an evaluation")  # averages only if all ranks evaluate
        return True

    def _divide_examples(self, loader: DataLoaderShard) -> None:
        """Replaces Accelerate's division of a dataset among all ranks, if they have data of their own."""
        base_loader = getattr(loader, "base_dataloader", loader)
        for name in ("batch_sampler", "sampler"):
            shard = getattr(base_loader, name, None)
            if not isinstance(shard, BatchSamplerShard):
                continue
            size = _count_units(shard.batch_sampler)
            batch_size = None if self.purpose == "evaluation" else _count_units_per_step(shard)
            shares = compare_datasets(self._run, base_loader.dataset, size, batch_size=batch_size)
            if shares.has_own_data:
                vars(base_loader)[name] = _OwnBatches(shard, shares)  # a DataLoader refuses setattr
                loader._drop_last = True  # so that Accelerate does not cut the last gather

    def _divide_stream(
        self, loader: DataLoaderShard, stream: IterableDataset[object], shares: Shares
    ) -> None:
        """Lets the ranks that have the same stream take its batches in turn."""
        index, num_readers = shares.locate(dist.get_rank())
        divide_stream(loader, stream, index, num_readers, by_all=not shares.has_own_data)
        if shares.has_own_data:
            if self.purpose == "training":
                self.has_own_stream = not shares.is_balanced
            loader.rng_types = None  # no broadcast when a pass begins, which may be at different steps

    def _gather_for_metrics(self, original: Callable[..., object], *args: object, **kwargs: object) -> object:
        """Leaves out the examples that ranks with less data repeat."""
        results = original(*args, **kwargs)
        loader = self._accelerator.gradient_state.active_dataloader
        if type(loader) is not _Loader or not loader.evaluates or not loader.repeats_examples():
            return results
        # Python objects are gathered as one list with an entry per example.
        if isinstance(results, list) and results and not torch.is_tensor(results[0]):
            new_rows = loader.find_new_rows(len(results))
            if new_rows is not None:
                return [results[row] for row in new_rows]

        def select_rows(tensor: torch.Tensor) -> torch.Tensor:
            """Drops the repeated examples from a tensor that has one row per example."""
            rows = loader.find_new_rows(len(tensor)) if tensor.dim() > 0 else None
            return tensor if rows is None else tensor[rows]

        return recursively_apply(select_rows, results)


def _skip_first_batches(
    original: Callable[..., DataLoaderShard], dataloader: DataLoaderShard, num_batches: int = 0
) -> DataLoaderShard:
    """Keeps the batches of extra steps in the loader that resumes an epoch."""
    remainder = original(dataloader, num_batches)
    if type(dataloader) is _Loader and dataloader.extra_batches is not None:
        remainder = _Loader.convert(remainder, dataloader.begin_pass)
        remainder.extra_batches = dataloader.extra_batches
    return remainder


def check_has_extra_batches(loader: object) -> None:
    """Raises ValueError for a prepared ``loader`` whose epoch extra steps would end early at fast ranks."""
    if loader is not None and type(loader) is not _Loader:
        raise ValueError(
            "attach: this loader has no batches for extra_steps; leave dispatch_batches unset, and "
            "resume it with the method accelerator.skip_first_batches"
        )


class _ExtraBatches:
    """The batches that a loader inserts for extra steps."""

    def __init__(self, loader: DataLoaderShard, run: Run) -> None:
        self._run = run
        self._device = loader.device
        self._gradient_state = loader.gradient_state
        self._batches = draw_extra_batches(loader)

    def draw_while_late(self) -> Iterator[object]:
        """Yields batches while the message is late, unless the loop takes no steps with them."""
        num_unused = 0
        while self._run.is_late and num_unused < max(_MAX_UNUSED_BATCHES, self._gradient_state.num_steps):
            steps_before = self._run.extra_steps
            batch = next(self._batches)
            yield batch if self._device is None else send_to_device(batch, self._device)
            if self._run.extra_steps == steps_before:
                num_unused += 1
            else:
                num_unused = 0


class _Loader(DataLoaderShard):  # type: ignore[misc]
    """A prepared loader that calls ``begin_pass`` before each pass, and knows its ``position`` in that."""

    begin_pass: Callable[[], bool]  # returns whether the pass is an evaluation
    end_of_dataloader: bool
    rng_types: list[str] | None
    extra_batches: _ExtraBatches | None = None
    stream_evaluation: StreamEvaluation | None = None
    evaluates = False
    position = 0

    @classmethod
    def convert(cls, prepared_loader: DataLoaderShard, begin_pass: Callable[[], bool]) -> _Loader:
        """Returns a loader of this class with all attributes of ``prepared_loader``."""
        loader: _Loader = cls.__new__(cls)
        loader.__dict__.update(vars(prepared_loader), begin_pass=begin_pass)
        return loader

    def __getstate__(self) -> dict[str, object]:
        """Leaves out the attributes that refer to the run."""
        omitted_names = ("begin_pass", "extra_batches", "stream_evaluation")
        return {name: value for name, value in vars(self).items() if name not in omitted_names}

    def repeats_examples(self) -> bool:
        """Returns whether ranks with less data repeat examples, which `find_new_rows` can tell apart."""
        if self.stream_evaluation is not None:
            return True
        if isinstance(self.dataset, IterableDataset):
            return False
        sampler = self.batch_sampler or self.sampler  # `_divide_examples` may have replaced either
        return isinstance(sampler, _OwnBatches) and sampler.divides_examples

    def find_new_rows(self, num_rows: int) -> list[int] | None:
        """Returns which of ``num_rows`` gathered rows repeat no example; None if they are not examples."""
        if self.stream_evaluation is not None:
            return self.stream_evaluation.find_new_rows(num_rows)
        sampler: _OwnBatches = self.batch_sampler or self.sampler
        if num_rows != sampler.units_per_step * sampler.num_processes:
            return None
        return sampler.shares.find_new_rows(self.position, sampler.units_per_step)

    def __iter__(self) -> Iterator[object]:
        """Yields the batches of one pass; in training each is followed by those of any extra steps."""
        self.evaluates = self.begin_pass()
        if self.evaluates and self.stream_evaluation is not None:
            yield from self.stream_evaluation.read(self)
            return
        for position, batch in enumerate(super().__iter__()):
            self.position = position
            yield batch
            if self.extra_batches is not None and not self.evaluates:
                is_last = self.end_of_dataloader
                self.end_of_dataloader = False  # or gradients would not accumulate
                yield from self.extra_batches.draw_while_late()
                self.end_of_dataloader = is_last
        if self.extra_batches is not None and self.rng_types == ["generator"]:
            self.rng_types = None  # the generators stay equal, and a broadcast would wait for the slowest


class _OwnBatches(BatchSamplerShard):  # type: ignore[misc]
    """The batches of a rank with data of its own: full, and as many as at the rank with the most data.

    Attributes:
        divides_examples: Whether the units that ranks divide are single examples, or else the batches of a
            custom batch sampler.
        units_per_step: How many of those a rank takes in a step.
    """

    def __init__(self, shard: BatchSamplerShard, shares: Shares) -> None:
        self.__dict__.update(vars(shard))
        self.shares = shares
        self.divides_examples = type(self.batch_sampler) is BatchSampler
        self.units_per_step = _count_units_per_step(shard)

    def __len__(self) -> int:
        return self.shares.count_steps(self.units_per_step)

    def __iter__(self) -> Iterator[object]:
        """Yields the indices of this rank's batches, and starts over if its data ends early."""
        units = list(self.batch_sampler)
        if self.divides_examples:
            units = list(chain.from_iterable(units))
        index, num_readers = self.shares.locate(self.process_index)
        for step in range(len(self)):
            first_unit = (step * num_readers + index) * self.units_per_step
            step_units = [units[(first_unit + offset) % len(units)] for offset in range(self.units_per_step)]
            yield step_units if self.divides_examples else step_units[0]


def _count_units(batch_sampler: Sized) -> int:
    """Returns the number of examples in ``batch_sampler``, or of batches if it is a custom one."""
    if type(batch_sampler) is not BatchSampler:
        return len(batch_sampler)
    if batch_sampler.drop_last:
        return len(batch_sampler) * batch_sampler.batch_size
    return len(batch_sampler.sampler)  # type: ignore[arg-type]


def _count_units_per_step(shard: BatchSamplerShard) -> int:
    """Returns how many of the units of `_count_units` a rank takes in a step."""
    if type(shard.batch_sampler) is not BatchSampler:
        return 1
    return int(shard.batch_size // shard.num_processes if shard.split_batches else shard.batch_size)
