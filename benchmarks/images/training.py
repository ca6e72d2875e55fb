"""AC-GAN at a hub and two sites on shaped links, with `gan.match` and without; needs root.

    OMP_NUM_THREADS=1 python -m benchmarks.images.training --out benchmarks/results/image_training.json

Uncompressed training gets as many steps as `gan.match`, on a fast link. The packet codecs get as much time.
"""

from __future__ import annotations

import argparse
import json
import math
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean

import torch
import torch.distributed as dist
from PIL import Image
from torch import Tensor
from torch.nn.functional import softplus

from benchmarks.findings import describe_machine
from benchmarks.images.tasks import Garments, Photographs, Task
from benchmarks.markdown import command_of, spread, table, write_page
from benchmarks.testbed.namespaces import Testbed
from dance.gan import attach

_SITES = 2
_FAST_MBPS = 1000.0
_DELAY_S = 0.02
_SAMPLES = 500
_TASKS = {"garments": Garments, "photographs": Photographs}
_CODECS: dict[str, dict[str, str]] = {
    "gan.match": {},
    "int4 and eden:bits=2": {"image": "int4", "feedback": "eden:bits=2"},
    "uncompressed": {"image": "none", "feedback": "none"},
}


@dataclass(frozen=True)
class Run:
    task: Task
    way: str
    seed: int
    seconds: float = math.inf


@dataclass
class Result:
    task: str
    way: str
    seed: int
    steps: int = 0
    seconds: float = 0.0
    bits: float = 0.0  # per value, of samples and feedback, as dance reports them
    wire_bits: float = 0.0  # the same for all that the kernel counts on the hub's link
    halfway_distance: float | None = None
    distance: float | None = None


def _train(run: Run, rank: int, bed: Testbed, folder: Path) -> None:
    bed.move_into(rank)
    os.environ["GLOO_SOCKET_IFNAME"] = bed.device
    dist.init_process_group("gloo", (folder / "store").as_uri(), rank=rank, world_size=bed.num_nodes)
    task = run.task
    torch.manual_seed(run.seed)
    generator, discriminator = task.make_generator(), task.make_discriminator()
    g_adam = torch.optim.Adam(generator.parameters(), 1e-3, (0.0, 0.99), fused=True)
    d_adam = torch.optim.Adam(discriminator.parameters(), 2e-3, (0.0, 0.99), fused=True)
    average = deepcopy(generator)
    gan = attach(
        generator,
        discriminator,
        g_adam,
        d_adam,
        method="ac-gan",
        pipeline=1,
        every=160,
        codec=_CODECS[run.way],
    )
    torch.manual_seed(100 * run.seed + rank + 1)
    bits = []
    snapshots = []

    def record_step(*_: object) -> None:
        coding = gan.stats()["links"][1]["coding"]
        bits.append(coding["image"]["bits_per_value"] + coding["feedback"]["bits_per_value"])
        for mean, weight in zip(average.parameters(), generator.parameters(), strict=True):
            mean.data.lerp_(weight.data, 9 / (9 + len(bits)))
        if len(bits) == task.steps // 2:
            snapshots.append(deepcopy(average.state_dict()))

    g_adam.register_step_post_hook(record_step)
    images = task.images[rank % _SITES :: _SITES]
    loader = (images[rows] for rows in torch.randint(len(images), (task.steps, task.site_batch)))
    dist.barrier()
    start_s = time.monotonic()
    start_counters = bed.counters(0)
    for batch, fake in gan.samples(loader if rank else None, task.make_inputs):
        real = gan.match(batch) if run.way == "gan.match" else batch
        d_adam.zero_grad()
        on_real, on_fake = discriminator(torch.cat([real, fake.detach()])).chunk(2)
        (softplus(-on_real) + softplus(on_fake)).mean().backward()
        d_adam.step()
        g_adam.zero_grad()
        fake.backward(torch.autograd.grad(softplus(-discriminator(fake)).mean(), fake)[0])
        g_adam.step()
        if time.monotonic() > start_s + run.seconds:
            break
    if rank == 0:
        counters = bed.counters(0) - start_counters
        numel = _SITES * len(bits) * images[: task.site_batch].numel()
        wire_bits = 8 * (counters.sent_bytes + counters.received_bytes) / numel
        figures = len(bits), time.monotonic() - start_s, fmean(bits), wire_bits
        torch.save((figures, [*snapshots, average.state_dict()]), folder / "result.pt")
    gan.close()


def measure(name: str, run: Run) -> tuple[Result, Tensor]:
    """Returns the figures of a run, and its final samples."""
    mbps = _FAST_MBPS if run.way == "uncompressed" else run.task.mbps
    with ExitStack() as stack:
        bed = stack.enter_context(Testbed(1 + _SITES, rate_mbps=mbps, delay_s=_DELAY_S * (mbps < _FAST_MBPS)))
        bed.fix_rate_of(0, _FAST_MBPS)
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        context = multiprocessing.get_context("fork")
        ranks = [
            context.Process(target=_train, args=(run, rank, bed, folder)) for rank in range(bed.num_nodes)
        ]
        for process in ranks:
            process.start()
            stack.callback(process.kill)
        ranks[0].join()
        figures, snapshots = torch.load(folder / "result.pt")
    result = Result(name, run.way, run.seed, *figures)
    generator = run.task.make_generator().requires_grad_(False)
    for snapshot in snapshots:
        generator.load_state_dict(snapshot)
        torch.manual_seed(0)
        samples = generator(run.task.make_inputs(run.task.images[:_SAMPLES]))
        result.halfway_distance = result.distance
        result.distance = run.task.score(samples)
    print(result, flush=True)
    return result, samples


def _tabulate(results: Sequence[Result]) -> str:
    rows = []
    for key in dict.fromkeys((result.task, result.way) for result in results):
        runs = [result for result in results if (result.task, result.way) == key]
        row = list(key)
        for field in ("steps", "seconds", "bits", "wire_bits", "halfway_distance", "distance"):
            values = [getattr(run, field) for run in runs]
            row.append("" if None in values else spread(values, ".2f" if "bits" in field else ".0f"))
        rows.append(row)
    columns = [
        "task",
        "codec",
        "steps",
        "seconds",
        "bits per value",
        "on the wire",
        "distance halfway",
        "distance",
    ]
    return table(columns, rows, left=2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tasks", nargs="+", choices=_TASKS, default=list(_TASKS))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--out", type=Path, default=Path("image_training.json"))
    options = parser.parse_args()
    results: list[Result] = []
    strips = []
    tasks = {name: _TASKS[name]() for name in options.tasks}  # missing data must show before the first run
    for name, task in tasks.items():
        for seed in range(options.seeds):
            outcomes = [measure(name, Run(task, "gan.match", seed))]
            matched, _ = outcomes[0]
            outcomes.append(measure(name, Run(task, "int4 and eden:bits=2", seed, matched.seconds)))
            if matched.distance is not None:
                outcomes.append(measure(name, Run(task, "uncompressed", seed)))
                strips += [torch.cat(list(samples[:12]), dim=2) for _, samples in outcomes]
            results += [result for result, _ in outcomes]
            options.out.write_text(json.dumps([asdict(result) for result in results]) + "\n")
    picture = options.out.with_suffix(".jpg")
    if strips:
        Image.fromarray((127.5 * torch.cat(strips, dim=1) + 128).byte().permute(1, 2, 0).numpy()).save(
            picture, quality=90
        )
    command = command_of(["python", "-m", "benchmarks.images.training", *sys.argv[1:]])
    write_page(
        options.out,
        "AC-GAN with the codec of images",
        f"`{command}` on {describe_machine()}. Figures are medians over the seeds, with their range.",
        f"Two sites train at lag 1, with a round trip of {2e3 * _DELAY_S:g} ms and "
        f"{Garments.mbps:g} Mbit/s for garments, "
        f"or {Photographs.mbps:g} for photographs. Uncompressed training has a fast link. Bits are those of "
        "samples and feedback together; the wire adds inputs and all headers, by the kernel's counters. The "
        "Fréchet distance takes the second stage of a pretrained ResNet-50.",
        _tabulate(results),
        f"![samples: for each seed, the three codecs in the table's order]({picture.name})" if strips else "",
    )


if __name__ == "__main__":
    main()
