"""Image quality and bytes of `dance.gan.attach` in both layouts, beside central training and two baselines.

    python -m benchmarks.own_gan              about 45 minutes on two cores; downloads DINOv2

Four sites hold Fashion-MNIST sorted by class. All methods use the same networks, optimizer and steps. Ours
run in processes over gloo, with the codecs that "auto" reaches on a slow link; their bytes are the kernel's
TCP counts. FL-GAN averages as often as the bytes of our dearer layout allow, and MD-GAN is also scored where
it has spent those of each layout. KID is that of `dance evaluate`; a class is drawn if it is the nearest for
2 % of the samples.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import warnings
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import dance
from benchmarks.findings import RESULTS, Findings, findings, save, say
from benchmarks.markdown import heading, table, write_page
from benchmarks.outside import tcp_bytes
from benchmarks.own_gan import rivals
from benchmarks.own_gan.dcgan import DATA, SITES, Gan, batches
from benchmarks.testbed.ranks import Loopback, end_on_sigterm
from benchmarks.testbed.trial import Parent, at_rank, trial
from dance.cli.parsing import parse
from dance.gan.metrics.judge import Judge

MODULE = "benchmarks.own_gan"
CENTRAL = "central"
LAYOUTS = {"model-parallel": "eden:bits=1", "data-parallel": "eden:bits=3"}


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    seeds: tuple[int, ...] = (1, 2, 3)
    """The learning rate and the codecs were chosen on seed 0."""
    steps: int = 1000
    """Steps of each site, on 32 images."""
    count: int = 400
    """Images that are scored."""
    only: tuple[str, ...] = ()
    """Layouts to run, without the rivals."""
    group_norm: bool = False
    """With `only`: GroupNorm in the discriminator, as the warning about BatchNorm advises."""
    out: Path = RESULTS / "own_gan.json"
    """Where results go; the table is written beside it."""


def measure(work: dict[str, Any], parent: Parent) -> None:
    """At every rank; rank 0 has no data."""
    rank, nets = dist.get_rank(), Gan(work["seed"], group_norm=work["group_norm"])
    torch.manual_seed(100 * work["seed"] + rank)
    warnings.filterwarnings("ignore", "attach: the discriminator has BatchNorm")
    before, layout = tcp_bytes(), work["layout"]
    gan = dance.gan.attach(nets.g, nets.d, nets.g_adam, nets.d_adam, layout=layout, codec=LAYOUTS[layout])
    for real in gan.batches(batches(rank - 1, work["steps"]) if rank else None):
        nets.step(real)
    sent = torch.zeros(SITES + 1, dtype=torch.int64)
    sent[rank] = tcp_bytes() - before
    dist.all_reduce(sent)
    if gan.is_main:
        torch.save(nets.samples(work["count"]), work["file"])
    parent.tell({"nbytes": int(sent.sum()) / SITES, "skew": gan.stats().get("skew")})
    gan.close()


def ours(config: Config, seed: int, layout: str) -> tuple[torch.Tensor, dict[str, Any]]:
    with tempfile.TemporaryDirectory() as folder:
        work = {**asdict(config), "out": None, "seed": seed, "layout": layout}
        with trial(MODULE, Loopback(SITES + 1), {**work, "file": f"{folder}/x"}, timeout_s=3600) as records:
            (record,) = records
        return torch.load(f"{folder}/x"), record


def runs(config: Config, seed: int) -> Iterator[tuple[str, torch.Tensor, dict[str, Any]]]:
    """Yields the name, the samples and the bytes of each method: those of all ranks, for one site."""
    steps, count, spent = config.steps, config.count, {}
    for layout in config.only or LAYOUTS:
        images, record = ours(config, seed, layout)
        spent[layout] = record["nbytes"]
        yield f"dance, {layout}", images, record
    if config.only:
        return
    yield CENTRAL, rivals.alone(seed, steps, None).samples(count), {"nbytes": 0}
    gan, nbytes = rivals.fl_gan(seed, steps, max(spent.values()))
    yield "FL-GAN", gan.samples(count), {"nbytes": nbytes}
    for gan, nbytes in rivals.md_gan(seed, steps):
        for layout in [layout for layout, most in spent.items() if nbytes >= most]:
            del spent[layout]
            yield f"MD-GAN, bytes of {layout}", gan.samples(count), {"nbytes": nbytes}
    yield "MD-GAN", gan.samples(count), {"nbytes": nbytes}
    for site in range(SITES):
        yield f"site {site + 1} alone", rivals.alone(seed, steps, site).samples(count), {"nbytes": 0}


def page(found: Findings, steps: int) -> str:
    central = statistics.mean([each["kid"] for each in found.of(method=CENTRAL)] or [0.0])
    rows = []
    for method in found.values("method"):
        kids, classes, nbytes = (
            [each[k] for each in found.of(method=method)] for k in ("kid", "classes", "nbytes")
        )
        kid, megabytes = statistics.mean(kids), statistics.mean(nbytes) / 1e6
        each_seed = ", ".join(f"{each:.2f}" for each in kids)
        rows.append(
            [
                method,
                f"{kid:.2f}",
                each_seed,
                f"{kid / central:.2f}" if central else "-",
                f"{min(classes)}",
                f"{megabytes:.1f}",
            ]
        )
    columns = ["method", "KID", "each seed", "times central", "fewest classes", f"MB a site in {steps} steps"]
    return table(columns, rows, left=1)


def main() -> int:
    config = parse(Config, f"python -m {MODULE}", __doc__, sys.argv[1:])
    end_on_sigterm()
    torch.set_num_threads(1)
    data = dance.data.load(DATA)
    assert data.labels is not None
    judge, known = Judge(None, data.test_images, count=config.count), data.images[:10_000].flatten(1)
    with findings(MODULE, config.out) as found:
        for seed in config.seeds:
            for method, images, record in runs(config, seed):
                shares = data.labels[torch.cdist(images.flatten(1), known).argmin(1)].bincount() / len(images)
                record |= {"kid": judge.evaluate(images).kid, "classes": int((shares >= 0.02).sum())}
                found.records.append({"method": method, "seed": seed, **record})
                save(found, config.out)
                say(f"seed {seed}, {method}: {record}")
    write_page(config.out, "The tutorial's DCGAN at four sites", heading(found), page(found, config.steps))
    return 0


if __name__ == "__main__":
    sys.exit(0 if at_rank(measure) else main())
