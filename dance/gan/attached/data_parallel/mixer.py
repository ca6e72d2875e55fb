"""`Mixer`: the part of a round that combines the trained weights of the sites."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from dance.codecs import Codec, Uncompressed
from dance.gan.attached.base import weights
from dance.gan.attached.base.codecs import MODEL
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.data_parallel.messages import Outcome
from dance.gan.attached.links.peer_links import Links

_MIN_CODED_NUMEL = 256  # fewer weights travel exactly, since a codec would save next to nothing


@dataclass(frozen=True)
class Change:
    """How a site's weights have changed since the last round, up to ``step``."""

    values: Tensor
    is_trained: list[bool]  # for each parameter; the others are frozen, and have not changed
    step: int


class Mixer(ABC):
    """A round calls `send` and `receive` in its thread. If it fails, it must leave `vector` as it was.

    Attributes:
        vector: The trained parameters as the last round has left them, in float32.
        shared: The tensors that are equal at all ranks, and which one that has missed a round copies.
    """

    is_mean: ClassVar[bool]
    """Whether all ranks end a round with the same weights."""
    resumes_apart: ClassVar[bool] = False
    """Whether a rank keeps its own weights in a resume that is not exact, as its next change."""

    def __init__(self, setup: RankSetup, links: Links) -> None:
        self.links = links
        self.parameters = setup.models.trained_parameters()
        self.sizes = [parameter.numel() for parameter in self.parameters]
        self.vector = weights.flatten(self.parameters)
        self.shared: list[Tensor] = []

    def restart(self, *, are_equal: bool) -> None:
        """Continues from the present networks. ``are_equal`` says that all ranks have the same."""
        self.vector.copy_(weights.flatten(self.parameters))

    def choose_codec(self, numel: int, peers: Sequence[int]) -> Codec:
        if numel >= _MIN_CODED_NUMEL and peers:
            return self.links.choose_codec(MODEL, numel, peers)
        for peer in peers:
            self.links.tallies[peer].codecs[MODEL] = Uncompressed()
        return Uncompressed()

    def regroup(self) -> None:  # noqa: B027 - it is optional
        """Learns that ranks were lost or have joined, and that some may have missed a round."""

    def send(self, change: Change, nodes: Sequence[int]) -> None:  # noqa: B027 - it is optional
        """Sends what need not wait for the outcome."""

    @abstractmethod
    def receive(self, change: Change | None, outcome: Outcome, nodes: Sequence[int]) -> None:
        """Completes a round in which some site has weights, and updates `vector`."""

    @abstractmethod
    def state_dict(self) -> dict[str, object]: ...

    @abstractmethod
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads the state of a `Worker` with any mixer, after its networks."""
