"""The data loaders of Accelerate: every rank reads its batches itself, and uses all data of its own."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist
from accelerate.data_loader import BatchSamplerShard, DataLoaderShard, IterableDatasetShard
from accelerate.utils import recursively_apply, send_to_device
from torch.utils.data import BatchSampler, IterableDataset

from dance.integrations.extra_batches import draw_extra_batches
from dance.integrations.own_data import RANDOM, Shares
from dance.integrations.patching import around
from dance.integrations.run import Run

_MOST_UNUSED = 1024  # batches in a row without a step; a loop may accumulate gradients by itself


class Loaders:
    """Changes the loaders that ``accelerator`` prepares from now on.

    Attributes:
        trains: Whether the loaders that are prepared now are for training. With None, a pass over a loader is
            an evaluation if all trained models are in evaluation mode when it begins.
        has_own_stream: Whether the ranks train on different streams, whose epochs may end at different steps.
    """

    def __init__(self, accelerator: Any, run: Run) -> None:
        self._accelerator, self._run = accelerator, run
        self.trains: bool | None = None
        self.has_own_stream = False
        around(accelerator, "prepare_data_loader")(self._prepare)
        around(accelerator, "gather_for_metrics")(self._gather_for_metrics)
        around(accelerator, "skip_first_batches")(_skip_first_batches)

    def _prepare(self, former: Callable[..., Any], loader: Any, *args: Any, **options: Any) -> Any:
        accelerator, run, trains = self._accelerator, self._run, self.trains
        config, dispatched = accelerator.dataloader_config, None

        def prepared(dispatches: bool | None) -> Any:
            given, config.dispatch_batches = config.dispatch_batches, dispatches
            try:
                return former(loader, *args, **options)
            finally:
                config.dispatch_batches = given

        if config.dispatch_batches or getattr(loader, "_is_accelerate_prepared", False):
            return former(loader, *args, **options)
        if not isinstance(loader.dataset, IterableDataset):
            result = prepared(False)
            self._divide_examples(result)
        else:
            shares = run.shares_of(loader.dataset, None)
            is_default = config.dispatch_batches is None
            if trains is False or not (shares.is_own or (run.is_local and is_default)):
                self._warn_of_evaluation(shares)
                return former(loader, *args, **options)
            if trains is None and is_default:
                dispatched = prepared(None)
                accelerator._dataloaders.pop()
            result = prepared(False)
            self._divide_stream(result, loader.dataset, shares)

        def begin() -> tuple[bool, Any]:
            if trains is not None or not run.models or any(each.training for each in run.models):
                return trains is False, None
            run.sync_if_all("an evaluation")
            if dispatched is not None:
                self._warn_of_evaluation(shares)
            return True, dispatched

        if type(result) is DataLoaderShard:
            result = accelerator._dataloaders[-1] = _Loader.of(result, begin)
            if trains is None and run.has_extra_steps:  # the program's own loop takes them
                result.extension = _Extension(result, run)
        return result

    def _divide_examples(self, loader: Any) -> None:
        base = getattr(loader, "base_dataloader", loader)
        for name in ("batch_sampler", "sampler"):
            if isinstance(shard := getattr(base, name, None), BatchSamplerShard):
                shares = self._run.shares_of(base.dataset, _OwnBatches.size_of(shard.batch_sampler))
                if shares.is_own:
                    vars(base)[name] = _OwnBatches(shard, shares)  # a DataLoader refuses setattr
                    loader._drop_last = True  # so that Accelerate does not cut the last gather

    def _divide_stream(self, loader: Any, dataset: Any, shares: Shares) -> None:
        """Gives the ranks with one stream its batches in turn; whole files would differ in length."""
        base, (index, count) = loader.base_dataloader, shares.place(dist.get_rank())
        if count > 1:
            dataset = IterableDatasetShard(dataset, base.batch_size or 1, base.drop_last, count, index)
        vars(base)["dataset"] = dataset
        if shares.is_own:
            self.has_own_stream, loader.rng_types = True, None
        if shares.names[dist.get_rank()] == RANDOM:
            self._run.warn_once(
                "the stream gives other examples whenever it is read. Each rank reads it and keeps one batch "
                f"in {count}, so if it shuffles, an epoch misses some examples and repeats others; seed it "
                "alike at all ranks, pass own_data=True to read all of it at each rank, or set "
                "dispatch_batches=True"
            )

    def _warn_of_evaluation(self, shares: Shares) -> None:
        if shares.is_own and self._accelerator.dispatch_batches is None:
            self._run.warn_once(
                "the ranks have different streams to evaluate on, but only that of rank 0 is used, and sent "
                "to the others; to use all, pass datasets with a length"
            )

    def _gather_for_metrics(self, former: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Leaves out the examples that ranks with less data repeat."""
        gathered, loader = former(*args, **options), self._accelerator.gradient_state.active_dataloader
        if type(loader) is not _Loader or not loader.evaluates:
            return gathered
        batches = loader.batch_sampler or loader.sampler
        if not isinstance(batches, _OwnBatches) or not batches.has_examples:
            return gathered
        rows = batches.shares.new_rows(loader.position, batches.width)
        whole = batches.width * batches.num_processes
        if isinstance(gathered, list) and len(gathered) == whole and not torch.is_tensor(gathered[0]):
            return [gathered[row] for row in rows]
        return recursively_apply(lambda each: each[rows] if len(each) == whole else each, gathered)


def _skip_first_batches(former: Callable[..., Any], dataloader: Any, num_batches: int = 0) -> Any:
    rest = former(dataloader, num_batches)
    if type(dataloader) is _Loader and dataloader.extension is not None:
        rest = _Loader.of(rest, dataloader.begin_pass)
        rest.extension = dataloader.extension
    return rest


def check_has_extra_batches(loader: Any) -> None:
    """Raises ValueError for a prepared ``loader`` whose epoch extra steps would end early at fast ranks."""
    if loader is not None and type(loader) is not _Loader:
        raise ValueError(
            "attach: this loader has no batches for extra_steps; prepare it after attach, leave "
            "dispatch_batches unset, and resume it with the method accelerator.skip_first_batches"
        )


class _Extension:
    """The batches that a loader inserts for extra steps."""

    def __init__(self, loader: Any, run: Run) -> None:
        self._run = run
        self._device = loader.device
        self._gradient_state = loader.gradient_state
        self._batches = draw_extra_batches(loader)

    def draw_while_late(self) -> Iterator[Any]:
        """Yields batches while the message is late, unless the loop takes no steps with them."""
        unused = 0
        while self._run.is_late and unused < max(_MOST_UNUSED, self._gradient_state.num_steps):
            steps_before = self._run.extra_steps
            batch = next(self._batches)
            yield batch if self._device is None else send_to_device(batch, self._device)
            unused = unused + 1 if self._run.extra_steps == steps_before else 0


class _Loader(DataLoaderShard):  # type: ignore[misc]
    """A prepared loader that asks ``begin`` whether a pass evaluates, and which loader replaces it then."""

    begin_pass: Callable[[], tuple[bool, Any]]
    end_of_dataloader: bool
    rng_types: list[str] | None
    extension: _Extension | None = None
    evaluates, position = False, 0

    @classmethod
    def of(cls, loader: Any, begin: Callable[[], tuple[bool, Any]]) -> _Loader:
        made: _Loader = cls.__new__(cls)
        made.__dict__.update(vars(loader), begin_pass=begin)
        return made

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name not in ("begin_pass", "extension")}

    def __iter__(self) -> Iterator[Any]:
        self.evaluates, other = self.begin_pass()
        for position, batch in enumerate(super().__iter__() if other is None else other):
            self.position = position
            yield batch
            if self.extension is not None and not self.evaluates:
                is_last = self.end_of_dataloader
                self.end_of_dataloader = False  # or gradients would not accumulate
                yield from self.extension.draw_while_late()
                self.end_of_dataloader = is_last
        if self.extension is not None and self.rng_types == ["generator"]:
            self.rng_types = None  # the generators stay equal, and a broadcast would wait for the slowest


class _OwnBatches(BatchSamplerShard):  # type: ignore[misc]
    """The batches of a rank with data of its own: full, and as many as at the rank with the most data.

    Attributes:
        has_examples: Whether single examples are divided, or else the batches of a custom batch sampler.
        width: How many of those a rank takes in a step.
    """

    def __init__(self, shard: Any, shares: Shares) -> None:
        self.__dict__.update(vars(shard))
        self.shares, self.has_examples = shares, type(self.batch_sampler) is BatchSampler
        divisor = self.num_processes if self.split_batches else 1
        self.width: int = self.batch_size // divisor if self.has_examples else 1

    @staticmethod
    def size_of(batches: Any) -> int:
        """Returns the number of examples in ``batches``, or of the batches of a custom batch sampler."""
        if type(batches) is not BatchSampler:
            return len(batches)
        return len(batches) * batches.batch_size if batches.drop_last else len(batches.sampler)  # type: ignore[arg-type]

    def __len__(self) -> int:
        return self.shares.steps(self.width)

    def __iter__(self) -> Iterator[Any]:
        units = [*(chain.from_iterable(self.batch_sampler) if self.has_examples else self.batch_sampler)]
        index, count = self.shares.place(self.process_index)
        for step in range(len(self)):
            first = (step * count + index) * self.width
            batch = [units[each % len(units)] for each in range(first, first + self.width)]
            yield batch if self.has_examples else batch[0]
