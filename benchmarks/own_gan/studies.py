"""The methods and the studies. A study compares methods on one task, and becomes a table."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Literal

from benchmarks.own_gan import rivals
from benchmarks.own_gan.attached import Attached
from benchmarks.own_gan.outcome import Outcome
from benchmarks.own_gan.tasks import Task

CENTRAL = "central"
REAL = "real"
_RIVALS = ("pooled",)
# The packet codecs of a slow link. A mean of discriminators has 3 bits on any link.
_SLOW_LINK = {"input": "int8", "image": "int4", "feedback": "eden:bits=2", "model": "eden:bits=3"}
_SLOW_GOSSIP = _SLOW_LINK | {"discriminator": "eden:bits=1"}
_FLOOR = "lowrank:bits=1"  # the lowest rate that "auto" takes for networks as narrow as these


@dataclass(frozen=True)
class Method:
    train: Callable[[Task, int], Outcome]
    round_trips: float = 0.0
    """How often a step waits for an answer from another machine."""


def _make_model_parallel(*without: str) -> Method:
    return Method(Attached(sectors=True, codec=_SLOW_LINK, without=without), 1)


def _make_data_parallel(*without: str) -> Method:
    return Method(Attached(sectors=True, layout="data-parallel", codec=_SLOW_LINK, without=without), 0.1)


METHODS = {
    REAL: Method(lambda task, seed: Outcome(snapshots=[])),
    CENTRAL: Method(rivals.train_central),
    "model-parallel": _make_model_parallel(),
    "with-offsets": Method(Attached(sectors=True, codec=_SLOW_LINK, batch_norm="all-sites"), 1),
    "without-moments": _make_model_parallel("moments"),
    "without-blending": _make_model_parallel("blending"),
    "without-label-groups": _make_model_parallel("label_groups"),
    "synchronous": Method(Attached(sectors=False, method="synchronous", codec=_FLOOR), 2),
    "uncompressed": Method(Attached(sectors=False, method="synchronous", codec="none"), 2),
    "ac-gan": Method(Attached(sectors=True, method="ac-gan", codec=_SLOW_GOSSIP), 2.5),
    "data-parallel": _make_data_parallel(),
    "without-scaled-rates": _make_data_parallel("scaled_rates"),
    "without-scaled-rates-and-drift": _make_data_parallel("scaled_rates", "drift"),
    "pooled": Method(rivals.train_pooled),
}


@dataclass(frozen=True)
class Study:
    description: str
    task: Task
    methods_by_sites: dict[int, tuple[str, ...]]
    measure: Literal["quality", "accuracy", "cost"] = "quality"
    seeds: tuple[int, ...] = (0, 1, 2)
    is_pictured: bool = True
    max_repeated_sites: int = 4

    def list_seeds(self, method: str, sites: int) -> tuple[int, ...]:
        """Only the recommended method and its rivals are repeated, and only where a run takes minutes."""
        is_repeated = method in (CENTRAL, "synchronous", "uncompressed", *_RIVALS)
        return self.seeds if is_repeated and sites <= self.max_repeated_sites else self.seeds[:1]


_FROM_NOISE = ("model-parallel", "synchronous", *_RIVALS)
_FROM_IMAGES = ("synchronous", *_RIVALS)
_LOCAL_SGD = ("data-parallel", "without-scaled-rates")
_MLP = Task(data="mnist", network="mlp", steps=1500, total_batch=80, learning_rate=3e-4)
STUDIES = {
    "dcgan": Study(
        "A DCGAN with BatchNorm in both networks, on 3,200 images of Fashion-MNIST at 28 pixels.",
        Task(data="fashion-mnist", network="dcgan", steps=600, total_batch=64, learning_rate=2e-3),
        {
            1: (CENTRAL,),
            4: (*_FROM_NOISE, "ac-gan", *_LOCAL_SGD),
            16: (*_FROM_NOISE, "with-offsets", "ac-gan", "data-parallel"),
        },
    ),
    "residual": Study(
        "Residual networks without normalization, with lazy R1 and DiffAugment, on 1,238 photographs of "
        "three kinds of flowers at 24 pixels.",
        Task(data="flowers", network="residual", steps=800, total_batch=32, learning_rate=2e-3),
        {1: (CENTRAL,), 4: _FROM_NOISE, 16: _FROM_NOISE},
    ),
    "pix2pix": Study(
        "A U-Net and a patch discriminator, both with BatchNorm, which turn drawings of edges into 3,200 "
        "images of Fashion-MNIST at 28 pixels. Each pooled generator gets the test drawings of its classes. "
        "`uncompressed` is the synchronous method in float32.",
        Task(data="edges", network="pix2pix", steps=400, total_batch=32, learning_rate=2e-3),
        {1: (CENTRAL,), 4: (*_FROM_IMAGES, "uncompressed"), 16: _FROM_IMAGES},
        max_repeated_sites=16,
    ),
    "published": Study(
        "Conditional MLPs on 3,000 images of MNIST at 32 pixels, which ten sites divide by a Dirichlet "
        "distribution of 0.1. Classifiers learn from 10,000 samples, and are tested on real images. The "
        "published rows are from tables 1 and 2 of Diffusion Federated Dataset, with 10,000 steps, and with "
        "other generators and classifiers; logistic regression compares best.",
        Task(data="mnist-dirichlet", network="conditional", steps=1300, total_batch=320, learning_rate=2e-3),
        {1: (REAL, CENTRAL), 10: ("synchronous", "model-parallel", "without-label-groups")},
        measure="accuracy",
        seeds=(0,),
    ),
    "rules": Study(
        "The DCGAN on 3,200 images of MNIST. A row `without` lacks a rule of the layout above.",
        Task(data="mnist", network="dcgan", steps=500, total_batch=60, learning_rate=2e-3),
        {
            1: (CENTRAL,),
            5: (
                "model-parallel",
                "with-offsets",
                "without-moments",
                "ac-gan",
                "data-parallel",
                "without-scaled-rates",
                "without-scaled-rates-and-drift",
            ),
        },
        seeds=(0,),
        is_pictured=False,
    ),
    "rules-bn": Study(
        "MLPs with BatchNorm in both networks, on the same images. Central training of them fails.",
        replace(_MLP, network="mlp-bn"),
        {1: (CENTRAL,), 5: ("model-parallel", "with-offsets", "without-blending")},
        seeds=(0,),
        is_pictured=False,
    ),
    "rules-labels": Study(
        "The conditional MLPs on the images of `published`, of which each site has about two classes.",
        Task(data="mnist-padded", network="conditional", steps=800, total_batch=160, learning_rate=2e-3),
        {1: (CENTRAL,), 5: ("model-parallel", "without-label-groups")},
        seeds=(0,),
        is_pictured=False,
    ),
    "cost": Study(
        "The cost of rank 0 at 64 sites, with MLPs without BatchNorm.",
        replace(_MLP, steps=50, total_batch=1024),
        {64: ("model-parallel",)},
        measure="cost",
        is_pictured=False,
    ),
}
