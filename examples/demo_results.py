"""The picture and the figures with which demo.py ends."""

from __future__ import annotations

import json
from pathlib import Path
from statistics import median
from typing import Any

import torch
from matplotlib.axes import Axes
from matplotlib.figure import Figure, SubFigure
from matplotlib.transforms import Bbox
from torch.nn.functional import interpolate, pad

RUNS = {"site-0": "site 0 alone", "site-1": "site 1 alone", "site-2": "site 2 alone", "together": "together"}
SAMPLES_PER_DIGIT = 80
DIGITS = torch.arange(10).repeat(SAMPLES_PER_DIGIT)
PASS_MARK = 0.8
NOISE_SCALE = 0.6  # the truncation trick: cleaner samples, less variety
ROWS = 5
LAST_STEPS = 20  # on each link; the bits rise gradually before them


def show(out: Path, script: dict[str, Any]) -> None:
    """``script`` has the variables of dcgan_sites.py, and ``out`` the files of all ranks."""
    images = script["images"]
    labels = script["labels"]
    order = torch.randperm(len(labels))
    columns = [order[labels[order] == digit][:SAMPLES_PER_DIGIT] for digit in range(10)]
    held_out = torch.stack(columns, dim=1).flatten()  # their labels equal DIGITS
    references = order[~torch.isin(order, held_out)]
    panels = generate(out, script)
    panels["real"] = images[held_out]

    figure = Figure(figsize=(10, 7.4), layout="constrained")
    top, middle, bottom = figure.subfigures(3, 1, height_ratios=(2.2, 1, 1.3))
    panel_axes = [*middle.subplots(1, 3), *bottom.subplots(1, 2)]
    print(f"\n{'':14}digits drawn  samples that pass")
    for axes, (name, samples) in zip(panel_axes, panels.items(), strict=True):
        pass_rates = judge(samples, images[references], labels[references])
        is_drawn = pass_rates >= PASS_MARK
        print(f"{name:14}{is_drawn.sum():6} of 10  {pass_rates.mean():17.0%}")
        draw_panel(axes, name, samples, is_drawn)
    print("A sample passes if the nearest real image is close and shows the digit that was asked for.")
    print(f"A digit counts if {PASS_MARK:.0%} of its samples pass. The noise is scaled by {NOISE_SCALE}.")

    # A history has `gan.stats()` of each step, and as "true_mbps" the rate of the emulated link. Its "links"
    # hold, by peer, the estimated rate and the bits of each kind of message.
    site_history = json.loads((out / "rank-1.json").read_text())
    draw_link(top, site_history)
    figure.savefig(out / "demo.png", dpi=90)
    figure.set_layout_engine("none")
    for name, parts in (("link", [top]), ("samples", [middle, bottom])):
        pixels = Bbox.union([part.bbox for part in parts])
        inches = pixels.transformed(figure.dpi_scale_trans.inverted())
        figure.savefig(out / f"demo_{name}.png", dpi=90, bbox_inches=inches)
    method = site_history[-1]["method"]
    print(f'The method was "{method["name"]}", which has shared the discriminators by {method["sharing"]}.')
    print_traffic(site_history)
    print(f"No real image has left its site. The picture is {out / 'demo.png'}")


def generate(out: Path, script: dict[str, Any]) -> dict[str, torch.Tensor]:
    """Asks the generators of all runs for ``DIGITS``, with the same noise."""
    generator = script["generator"].eval()
    noise = NOISE_SCALE * torch.randn(len(DIGITS), script["NOISE_SIZE"])
    # A digit's code is the generator's condition.
    latents = torch.cat([noise, script["DIGIT_CODES"][DIGITS]], dim=1)
    samples = {}
    for file, name in RUNS.items():
        generator.load_state_dict(torch.load(out / f"{file}.pt"))
        samples[name] = generator(latents).detach()
    return samples


def judge(samples: torch.Tensor, references: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    """Per digit, the share of samples whose nearest reference shows that digit and is close.

    A classifier alone would take any blot for some digit. Close means within the 99th percentile of the
    distances from a reference to its nearest neighbour.
    """
    references = references.flatten(1)
    spacings = torch.cdist(references, references).kthvalue(2).values  # the nearest is the image itself
    distances, neighbours = torch.cdist(samples.flatten(1), references).min(1)
    passes = (labels[neighbours] == DIGITS) & (distances <= spacings.quantile(0.99))
    return passes.view(-1, 10).float().mean(0)


def draw_panel(axes: Axes, name: str, samples: torch.Tensor, is_drawn: torch.Tensor) -> None:
    """Draws the first samples, in one column per digit."""
    cells = interpolate(samples[: 10 * ROWS], size=(64, 56), mode="bicubic")
    cells = pad(cells, (8, 8, 8, 8), value=-1.0)
    grid = torch.cat([torch.cat(list(row), dim=1) for row in cells[:, 0].split(10)])
    axes.imshow(grid, cmap="gray_r", vmin=-0.6, vmax=0.9, extent=(-0.5, 9.5, 0, ROWS), aspect="auto")
    axes.set_title(
        f"{name}: {is_drawn.sum()} of 10 digits", weight="bold" if name == "together" else "normal"
    )
    axes.set_xticks(range(10), [f"{digit}{'✓' if is_drawn[digit] else '✗'}" for digit in range(10)])
    axes.set_yticks([])
    axes.tick_params(length=0)
    for digit, label in enumerate(axes.get_xticklabels()):
        label.set_color("darkgreen" if is_drawn[digit] else "firebrick")
        if not is_drawn[digit]:
            axes.axvspan(digit - 0.5, digit + 0.5, color="firebrick", alpha=0.15, linewidth=0)


def print_traffic(site_history: list[dict[str, Any]]) -> None:
    for rate in dict.fromkeys(stats["true_mbps"] for stats in site_history):
        phase = [stats for stats in site_history if stats["true_mbps"] == rate][-LAST_STEPS:]
        first, *_, last = phase
        nbytes = sum(last[name] - first[name] for name in ("bytes_sent", "bytes_received"))
        nbytes /= last["steps"] - first["steps"]
        samples = median(list_bits(phase, "image").values())
        feedback = median(list_bits(phase, "feedback").values())
        print(
            f"At {rate:g} Mbit/s a site's traffic ended at {nbytes / 1e3:.0f} kB per step, "
            f"with samples at {samples:.1f} bits per value and feedback at {feedback:.1f}."
        )


def list_bits(site_history: list[dict[str, Any]], kind: str) -> dict[int, float]:
    """Returns by step the bits per value that one ``kind`` of tensor took between a site and rank 0."""
    codings = {stats["steps"]: stats["links"]["0"]["coding"] for stats in site_history}
    return {step: coding[kind]["bits_per_value"] for step, coding in codings.items() if kind in coding}


def draw_link(figure: SubFigure, site_history: list[dict[str, Any]]) -> None:
    rates, lags, bits = figure.subplots(3, 1, sharex=True)
    steps = [stats["steps"] for stats in site_history]
    rates.plot(steps, [stats["true_mbps"] for stats in site_history], color="gray", label="true rate")
    rates.plot(
        steps, [stats["links"]["0"]["mbps"] for stats in site_history], label="estimate, site 1 to hub"
    )
    true_rates = sorted({stats["true_mbps"] for stats in site_history})
    rates.set_yscale("log")
    rates.set(ylabel="Mbit/s", yticks=true_rates, yticklabels=[f"{rate:g}" for rate in true_rates])
    lags.step(
        steps,
        [stats["lag"] for stats in site_history],
        where="post",
        color="black",
        label="samples requested ahead",
    )
    round_trips_ms = [stats["true_round_trip_ms"] for stats in site_history]
    distant_steps = [step for step, round_trip_ms in zip(steps, round_trips_ms, strict=True) if round_trip_ms]
    lags.axvspan(0, max(distant_steps), color="0.9", label=f"round trip of {max(round_trips_ms)} ms")
    lags.set(ylabel="steps", yticks=range(0, 7, 2))
    for label, kind, color in (("samples", "image", "orange"), ("feedback", "feedback", "green")):
        bits_by_step = list_bits(site_history, kind)
        bits.plot(list(bits_by_step), list(bits_by_step.values()), color=color, label=label)
    ticks = [1, 2, 4, 8]
    bits.set_yscale("log", base=2)
    bits.set(xlabel="step", ylabel="bits per value", yticks=ticks, yticklabels=ticks)
    for axes in (rates, lags, bits):
        axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
