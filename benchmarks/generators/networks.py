"""Trains the networks that judge images of the built-in data sets, into dance/gan/scores/networks.

    python -m benchmarks.generators.networks      those that are not there

Those that are there were trained with torch 2.13.0 and MKL's code for Intel CPUs with AVX-512; every FID
in benchmarks/results is by them. Another CPU trains others, which move all FIDs by up to a tenth (seen with
Fashion-MNIST's, trained with DNNL_MAX_CPU_ISA=AVX2 ATEN_CPU_CAPABILITY=avx2): whoever replaces one, for
another architecture say, measures again what is to be compared. All data sets must be on disk (dance data
fetch).
"""

from __future__ import annotations

import argparse
import shutil
import tempfile
from pathlib import Path

from dance.data import load
from dance.gan.scores.classifier import SHIPPED, Classifier

NAMES = ("digits", "mnist", "fashion-mnist", "cifar10")


def main() -> None:
    argparse.ArgumentParser(
        prog="python -m benchmarks.generators.networks",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    ).parse_args()
    for name in NAMES:
        data = load(name)
        with tempfile.TemporaryDirectory() as folder:
            accuracy = Classifier(data, Path(folder), on_training=print).accuracy
            fresh = list(Path(folder).glob("*.safetensors"))
            for old in SHIPPED.glob(f"{name}-*.safetensors") if fresh else ():
                old.unlink()
            for path in fresh:
                shutil.copy(path, SHIPPED)
        print(f"{name}: right on {accuracy:.2%} of images that it was not trained on")


if __name__ == "__main__":
    main()
