"""The picture and the figures with which demo.py ends."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
from matplotlib.figure import Figure
from sklearn.neighbors import KNeighborsClassifier

import dance

RUNS = {"site-1": "site 1 alone", "site-2": "site 2 alone", "site-3": "site 3 alone", "together": "together"}


def show(out: Path, script: dict[str, Any]) -> None:
    """``script`` has the variables of dcgan_sites.py, and ``out`` the files of all ranks."""
    real, labels, generator = script["images"], script["labels"], script["generator"].eval()
    judge = KNeighborsClassifier().fit(real.flatten(1), labels)
    noise, samples = torch.randn(1000, 16, 1, 1), {}
    for file, name in RUNS.items():
        generator.load_state_dict(torch.load(out / f"{file}.pt"))
        samples[name] = generator(noise).detach()
    samples["real"] = real[::2]
    figure = Figure(figsize=(11, 6.4), layout="constrained")
    top, bottom = figure.subfigures(2, 1, height_ratios=(1, 1.35))
    print(f"\n{'':14}digits drawn  distance from real images")
    for axes, (name, images) in zip(top.subplots(1, len(samples)), samples.items(), strict=True):
        digits = torch.tensor(judge.predict(images.flatten(1)))
        drawn = int((digits.bincount() >= 0.02 * len(digits)).sum())
        distance = torch.cdist(real[1::2].flatten(1), images.flatten(1)).amin(1).mean()
        print(f"{name:14}{drawn:6} of 10  {distance:25.2f}")
        shown = torch.arange(0, 36 * 20, 20)
        cells = torch.nn.functional.pad(images[shown[digits[shown].argsort()]], (1, 1, 2, 2), value=-1.0)
        grid = cells.view(6, 6, 20, 18).transpose(1, 2).reshape(120, 108)
        axes.imshow(grid, cmap="gray_r", vmin=-1, vmax=1)
        axes.set(title=f"{name}: {drawn} digits", xticks=[], yticks=[])
    main, site = (json.loads((out / f"rank-{rank}.json").read_text()) for rank in (0, 1))
    draw_link(bottom, main, site)
    figure.savefig(out / "demo.png", dpi=90)
    for rate in dict.fromkeys(each["true_mbps"] for each in site):
        first, *_, last = (each for each in site if each["true_mbps"] == rate)
        nbytes = sum(last[name] - first[name] for name in ("bytes_sent", "bytes_received"))
        nbytes /= last["steps"] - first["steps"]
        print(f"At {rate:g} Mbit/s a site sent and received {nbytes / 1e3:.0f} kB a step.")
    print(f"No real image has left its site. The picture is {out / 'demo.png'}")


def draw_link(figure: Any, main: list[dict[str, Any]], site: list[dict[str, Any]]) -> None:
    rates, bits = figure.subplots(2, 1, sharex=True)
    steps = [each["steps"] for each in site]
    rates.plot(steps, [each["true_mbps"] for each in site], color="gray", label="true rate")
    rates.plot(steps, [each["links"]["0"]["mbps"] for each in site], label="estimate, site 1 to the G-Node")
    rates.set(yscale="log", ylabel="Mbit/s")
    for label, history, peer, kind in (
        ("samples", main, "1", "image"),
        ("feedback", site, "0", "feedback"),
        ("discriminator", site, "2", "discriminator"),
    ):
        used = {each["steps"]: each["links"].get(peer, {}).get("codecs", {}).get(kind) for each in history}
        sizes = {k: 8 * dance.codec(v).packet_nbytes(1 << 16) / (1 << 16) for k, v in used.items() if v}
        last = [*used.values()][-1].partition(":block")[0]
        bits.step([*sizes], [*sizes.values()], where="post", label=f"{label}, in the end {last}")
    ticks = [1, 2, 4, 8, 16, 32]
    bits.set_yscale("log", base=2)
    bits.set(xlabel="step", ylabel="bits a number", yticks=ticks, yticklabels=ticks)
    for axes in (rates, bits):
        axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
