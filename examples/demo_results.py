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

from dance.bandwidth import Trace

RUNS = {"site-0": "site 0 alone", "site-1": "site 1 alone", "site-2": "site 2 alone", "together": "together"}
SAMPLES_PER_DIGIT = 80
DIGITS = torch.arange(10).repeat(SAMPLES_PER_DIGIT)
PASS_MARK = 0.8
NOISE_SCALE = 0.6  # the truncation trick: cleaner samples, less variety
ROWS = 5
BITS = {"samples": ("image_bits", "orange"), "feedback": ("feedback_bits", "green")}  # columns and colours


def show(out: Path, script: dict[str, Any], trace: Trace) -> None:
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

    history = json.loads((out / "rank-1.json").read_text())  # the `gan.history` of a site
    draw_link(top, history, trace)
    figure.savefig(out / "demo.png", dpi=90)
    figure.set_layout_engine("none")
    for name, parts in (("link", [top]), ("samples", [middle, bottom])):
        pixels = Bbox.union([part.bbox for part in parts])
        inches = pixels.transformed(figure.dpi_scale_trans.inverted())
        figure.savefig(out / f"demo_{name}.png", dpi=90, bbox_inches=inches)
    print_bits(history, trace)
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


def print_bits(history: list[dict[str, float]], trace: Trace) -> None:
    for rate in dict.fromkeys(trace.mbps):
        rows = [row for row in history if trace.rate_mbps(row["seconds"]) == rate and "feedback_bits" in row]
        if rows:
            samples, feedback = (median(row[column] for row in rows) for column, _ in BITS.values())
            print(f"At {rate:g} Mbit/s samples took {samples:.1f} bits a value, and feedback {feedback:.1f}.")


def draw_link(figure: SubFigure, history: list[dict[str, float]], trace: Trace) -> None:
    rates, lags, bits = figure.subplots(3, 1, sharex=True)
    seconds = [row["seconds"] for row in history]
    rates.step(seconds, [trace.rate_mbps(time_s) for time_s in seconds], color="gray", label="true rate")
    rates.plot(seconds, [row["mbps"] for row in history], label="estimate, site 1 to hub")
    rates.set_yscale("log")
    rates.set(ylabel="Mbit/s", yticks=trace.mbps, yticklabels=[f"{rate:g}" for rate in trace.mbps])
    lags.step(seconds, [row["lag"] for row in history], color="black", label="samples requested ahead")
    lags.set(ylabel="steps", yticks=range(0, 7, 2))
    for label, (column, color) in BITS.items():
        bits.plot(seconds, [row.get(column) for row in history], color=color, label=label)
    ticks = [1, 2, 4, 8]
    bits.set_yscale("log", base=2)
    bits.set(xlabel="seconds", ylabel="bits per value", yticks=ticks, yticklabels=ticks)
    for axes in (rates, lags, bits):
        axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
