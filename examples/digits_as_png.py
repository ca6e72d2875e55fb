"""Write scikit-learn's digits as PNG files into one folder per node: the data of docs/train.md.

    python examples/digits_as_png.py runs/photos --nodes 4

node-1 ... node-4 in that folder are private, test may be seen by all; each has a sub-folder for each class.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
from PIL import Image
from sklearn.datasets import load_digits


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--nodes", type=int, default=4)
    arguments = parser.parse_args()
    digits = load_digits()
    order = np.random.default_rng(0).permutation(len(digits.images))
    # A fifth for all to see, the rest in equal shares.
    names = ["test", *(f"node-{number}" for number in range(1, arguments.nodes + 1))]
    cuts = np.linspace(len(order) // 5, len(order), arguments.nodes + 1).astype(int)
    for name, indices in zip(names, np.split(order, cuts[:-1]), strict=True):
        for index in indices:
            folder = arguments.folder / name / str(digits.target[index])
            folder.mkdir(parents=True, exist_ok=True)
            # The digits have grey levels from 0 to 16.
            pixels = np.round(digits.images[index] * (255 / 16)).astype(np.uint8)
            Image.fromarray(pixels).save(folder / f"{index:04}.png")
        print(f"{arguments.folder / name}: {len(indices)} images")


if __name__ == "__main__":
    main()
