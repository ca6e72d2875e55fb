"""How soon a late laboratory catches up with `dance fit --start-from`, and what the others lose.

    python -m benchmarks.fitting.joining

Two laboratories of the README's cells train first. The third then joins for a third of the steps, beside a
fresh run of all three. Figures are the KID of 300 samples against held-out images; lower is better.
"""

from __future__ import annotations

from pathlib import Path

import tyro

import dance
from benchmarks.findings import RESULTS, describe_machine
from benchmarks.generators.sites import score, split_cells, write_images
from benchmarks.markdown import table, write_page
from dance.data.sets.cells import SITES

_SAMPLES = 300


def main(steps: int = 1200, seed: int = 0, runs: Path = Path("runs/joining")) -> None:
    root = runs / f"{steps}-seed{seed}"
    train, held_out = split_cells()
    for site, images in zip(SITES, train, strict=True):
        write_images(images, root / site)
    rows = []
    for name, sites, run_steps, parent in (
        ("before", SITES[:-1], steps, None),
        ("fresh", SITES, steps, None),
        ("joined", SITES, steps // 3, root / "before"),
    ):
        settings = {"steps": run_steps, "seed": seed, "start_from": parent, "turn": True, "evaluate": False}
        run = dance.gan.fit([root / site for site in sites], out=root / name, **settings)
        styles = [site if site in sites else None for site in SITES]  # the late site scores a mixture
        kids, _ = score([dance.gan.load_generator(run, site=x).sample(_SAMPLES) for x in styles], held_out)
        rows.append([name, f"{run_steps:,}", *(f"{kid:.2f}" for kid in kids)])
    origin = f"`python -m benchmarks.fitting.joining` on {describe_machine()}, with one seed."
    method = str(__doc__).split("\n\n")[-1].strip()
    columns = ["run", "steps", *SITES[:-1], f"{SITES[-1]}, which is late"]
    write_page(RESULTS / "fit_joining.md", "A late laboratory", origin, method, table(columns, rows, left=1))


if __name__ == "__main__":
    tyro.cli(main, description=__doc__)
