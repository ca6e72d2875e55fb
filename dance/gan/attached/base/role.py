"""The interface between the training loop and a layout, and the counters of a run's progress."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol

from torch import Tensor
from torch.optim import Optimizer

from dance.batch_norm import AllSitesNorm
from dance.gan.attached.base.codecs import Tolerance
from dance.gan.attached.base.loaders import BatchSource
from dance.gan.attached.base.model_set import ModelSet, State
from dance.gan.attached.base.rules import Method, Options, resolve_method
from dance.gan.attached.base.sampler import Sampler
from dance.gan.common.trees import find_tensors
from dance.gan.noise.sectors import Sectors
from dance.state.optimizer_states import Stateful

LOG = logging.getLogger("dance.gan")
FOR_SCRIPTS = {"is_for_scripts": True}  # the ``extra`` of a line that `dance train` leaves out
MAIN_RANK = 0
# Two remedies that many error messages end with.
USE_DATA_PARALLEL = (
    'pass method="synchronous" or layout="data-parallel" to attach, which keep a whole GAN at every site'
)
GIVE_MAIN_DATA = "give rank 0 a loader"


class Notices:
    """Lines of the log that would otherwise repeat in every step."""

    def __init__(self) -> None:
        self._topics: set[str] = set()

    def log_once(self, topic: str, text: str) -> None:
        if topic not in self._topics:
            self._topics.add(topic)
            LOG.warning("dance.gan: %s", text)


class Guard(Protocol):
    """Looks at what a site sends to the generator; `DataGuard` explains the methods."""

    def set_batch(self, batch: object) -> None: ...

    def note_noise(self, noise: Tensor) -> None: ...

    def check_inputs(self, inputs: object, *, is_training: bool, batch: object = None) -> None: ...


@dataclass
class Progress:
    """The number of epochs that have ended at this rank, and the number of steps since the run began."""

    epoch: int = 0
    step: int = 0

    @contextmanager
    def rewind(self, step: int) -> Iterator[None]:
        """Shows an earlier step within a block."""
        present_step = self.step
        self.step = step
        try:
            yield
        finally:
            self.step = present_step


class EpochAndStep(NamedTuple):
    """A point in a run. Later points compare greater."""

    epoch: int
    step: int


@dataclass(frozen=True)
class Position:
    """The point at which a checkpoint was saved, and at which a resumed run continues."""

    epoch: int = 0
    step: int = 0
    batch: int = 0  # how many batches of that epoch are done
    is_interrupted: bool = False  # whether another batch had begun
    has_data: bool = False  # whether the rank had trained on a batch in its latest epoch

    @property
    def started_steps(self) -> int:
        """The number of steps, including an interrupted one."""
        return self.step + 1 if self.is_interrupted else self.step

    def sort_key(self) -> tuple[int, bool, int, int]:
        """Returns a key by which the most advanced position is the greatest.

        If all sites raise an exception, a rank without data mistakes that for the end of the epoch. So at
        equal steps, the position of a rank with data wins.
        """
        return self.started_steps, self.has_data, self.epoch, self.batch


class Role:
    """The part that a rank plays in a layout. This base class trains alone, in a single process."""

    takes_data = True
    """Whether this role trains on a loader if the script passes one."""
    is_late = False
    """Whether the current batch is an extra step, taken while this rank waits for slower ones."""
    skips_steps = False
    """Whether slow ranks get fewer batches than the others."""
    trains_on_leaving = False
    """Whether `leave_epoch` and later calls of `advance` apply the updates of other sites to the networks."""
    guard: Guard | None = None
    """At a site whose real data must not reach the generator's rank."""
    steps_after_loop = 1
    """How often an optimizer may step after an epoch's loop, on the gradients that it has left."""

    def __init__(
        self, models: ModelSet, options: Options, progress: Progress, sectors: Sectors | None = None
    ) -> None:
        self.options = options
        self.models = models
        self.progress = progress
        self.add_site: Callable[[], Role] | None = None
        """At a G-Node without data, it returns the role that is this G-Node and also a site."""
        self.sectors = Sectors() if sectors is None else sectors
        """How much each site counts (``weights``, by rank), and its part of the noise distribution."""
        self.norm = AllSitesNorm([])
        """The BatchNorm layers that see all sites, whose offsets are in every checkpoint."""
        self.lasting_rules: dict[str, Stateful] = {}
        """By their keys in `state_dict`, the parts that a run keeps even if it cannot resume exactly."""
        self.missed_steps = Counter[int]()
        """The steps in which a site was in the group, but its feedback was missing or not finite."""
        self.run_epoch = 0
        """The epoch of the other ranks when this one last joined them; it skips the earlier ones."""
        self.has_joined = False
        """Whether this rank has taken its weights from a run in progress."""
        self.was_absent = False
        """Whether the others have gone on without this rank since the beginning of its last batch."""

    @property
    def is_behind_run(self) -> bool:
        """Whether the other ranks have already ended this rank's epoch, so that it has to skip it."""
        return self.progress.epoch < self.run_epoch

    @property
    def generator_step(self) -> int:
        """The step whose feedback the generator takes next, which may be before the script's."""
        return self.progress.step

    @property
    def remote_steps(self) -> int:
        """The steps of the generator that this site has requested."""
        return 0

    @property
    def is_main_a_site(self) -> bool:
        """Whether rank 0 has reported to its peers that it has data."""
        return MAIN_RANK in self.sectors.weights

    @property
    def has_discriminator_offsets(self) -> bool:
        """Whether the BatchNorm of the discriminators has offsets, here or at another site."""
        return False

    @property
    def method(self) -> Method:
        """What the run does. It is final once the first batch has shown the noise."""
        method = resolve_method(self.options, self.sectors, has_offsets=self.has_discriminator_offsets)
        if self.options.has_replicas:
            method = replace(method, batch_norm="local", blending=False)
        return method

    def share_objects(self, objects: Mapping[str, object]) -> None:
        """Takes the objects that the script has registered, in case a site that joins should copy them."""

    def use_sampler(self, sampler: Sampler | None) -> None:
        """Learns how the next epoch gets its samples; with None the script calls its generator itself."""

    def wrap_reader[T](self, reader: BatchSource[T], until_step: int) -> BatchSource[T]:
        """Returns the source of this epoch's batches. A role that reads ahead puts its own in between."""
        return reader

    def note_batch_size(self, batch: object) -> None:
        """Lets `AttachedGan.randn` recognize the dimension of the samples."""
        tensor = next(find_tensors(batch), None)
        if tensor is not None and tensor.dim() > 0:
            self.sectors.shapes.batch_size = len(tensor)

    def draw(self, sampler: Sampler, batch: object) -> tuple[object, object]:
        """Returns the inputs and the generated samples for the current ``batch``."""
        return sampler.draw(batch)

    def match(self, real: object, tolerance: Tolerance) -> object:
        """Returns ``real`` with the rounding of this step's samples."""
        return real

    def begin_epoch(self, length: int, weight: float) -> int | None:
        """Begins an epoch with a loader of at least ``length`` batches; ``weight`` is 0 without data.

        Returns the step up to which the epoch lasts at least, or None if this rank has nothing to do in it.
        """
        return self.progress.step + length

    def advance(self, is_done: bool) -> bool:
        """Does the communication that is due before the next batch, and returns whether the epoch is over.

        ``is_done`` says that this rank needs no more batches. The epoch is over once all ranks are done.
        """
        return is_done

    def average_gradients(self, optimizer: Optimizer) -> None:
        """Gives one of the optimizers the mean gradient of all sites, if the method has such a mean."""

    def average_networks(self) -> None:
        """Between two epochs, exchanges the steps that the last round has deferred."""

    def abandon_epoch(self) -> None:
        """Notes that the script takes no more batches from the iterator that it holds. `advance` follows."""

    def leave_epoch(self) -> bool | None:
        """Takes the place of `advance` when the script leaves its loop by ``break`` or an exception.

        It must not block for long. It returns whether the epoch is over, or None if it has not told the other
        ranks yet, so that `advance` must still be called for this step.
        """
        return self.advance(is_done=True)

    def restore_discriminator(self, state: State) -> None:
        """Takes back a trained discriminator, if that is better than the one that a peer has sent."""

    def state_dict(self) -> State:
        """Returns the state of the networks. Subclasses add the state of their communication."""
        return self.models.state_dict()

    def load_state_dict(self, state: State) -> None:
        """Loads a state of the same role. A rank that has joined a run keeps its newer weights."""
        self.models.load_state_dict(state, load_weights=not self.has_joined)

    def stats(self) -> dict[str, Any]:
        """Returns this role's part of `AttachedGan.stats`, which explains the keys."""
        return {"bytes_sent": 0, "raw_bytes": 0, "wait_s": 0.0, "codecs": {}, "nodes": (MAIN_RANK,)}

    def close(self, *, failed: bool) -> None:
        """Leaves the run; without waiting for anyone if the script has ``failed``."""
