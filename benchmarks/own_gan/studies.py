"""The studies. Each compares some methods on one task, and becomes a table."""

from __future__ import annotations

from dataclasses import dataclass, replace

from benchmarks.own_gan.runs import CENTRAL, DATA_PARALLEL, LONE_SITE, MODEL_PARALLEL, POOLED
from benchmarks.own_gan.tasks import Task


@dataclass(frozen=True)
class Study:
    description: str
    task: Task
    methods: tuple[str, ...]
    seeds: tuple[int, ...] = (1,)


MAIN = "classes"
_LAYOUTS = MODEL_PARALLEL, DATA_PARALLEL
_PLAIN_NOISE = f"{MODEL_PARALLEL}, torch.randn", f"{DATA_PARALLEL}, torch.randn"
_SHARING = (
    MODEL_PARALLEL,
    f"{MODEL_PARALLEL}, every=50",
    f"{MODEL_PARALLEL}, every=10",
    DATA_PARALLEL,
    f"{DATA_PARALLEL}, only generators",
)
_DIGITS = Task(data="digits", network="mlp", sites=5)
STUDIES = {
    MAIN: Study(
        "The DCGAN learns Fashion-MNIST. Each of four sites has two classes and half of a third.",
        Task(),
        (*_LAYOUTS, CENTRAL, POOLED, "FL-GAN", "MD-GAN", LONE_SITE),
        seeds=(1, 2, 3),
    ),
    "sharing": Study(
        "How often the DCGAN's discriminators should gossip, and whether they should be averaged.",
        Task(),
        _SHARING,
        seeds=(0,),
    ),
    "iid": Study("The DCGAN at four sites that have all classes.", Task(is_iid=True), (*_LAYOUTS, CENTRAL)),
    "few": Study(
        "The DCGAN at eight sites with 50 images each, sorted by class. Copies are samples that single out "
        "one training image in pixels, as in `dance evaluate`; unseen real images have 1 %.",
        Task(sites=8, images_per_site=50, steps=500),
        (*_LAYOUTS, POOLED),
    ),
    "mlp": Study(
        "MLPs, with BatchNorm in the generator, learn digits of 8 pixels at five sites with two classes "
        "each. Padded batches also hold four times as many rows of `torch.randn`, whose samples are dropped.",
        _DIGITS,
        (*_SHARING, f"{DATA_PARALLEL}, padded batches", CENTRAL, POOLED),
        seeds=(0,),
    ),
    "labels": Study(
        "Those MLPs take labels. A site trains with its own labels, and samples are drawn with any label.",
        replace(_DIGITS, is_conditional=True),
        (*_LAYOUTS, *_PLAIN_NOISE, CENTRAL),
    ),
}
