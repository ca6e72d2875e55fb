"""A trained generator: as a torch module, and as files that PyTorch opens without `dance`.

    RUN/generator.pt2           torch.export.load("generator.pt2").module()(noise) gives images
    RUN/generator.safetensors   its parameters by name, for your own network

Both embed the same description (`TrainedGenerator.about`); the program's also has `torch_version`.
"""

from __future__ import annotations

import io
import json
import warnings
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from dance.base.files import write_file
from dance.codecs.packet import derive_seed
from dance.gan.common.stored import write_stored
from dance.gan.common.torch_defaults import rng, seeded

PROGRAM = "generator.pt2"
ABOUT = "about.json"  # the description's name within generator.pt2
# The fixed batch size of sampling: a batch of another size may round differently.
BLOCK = 100
MAX_BATCH_SIZE = 2**31 - 1  # of the exported program; torch 2.6 refuses to export one without a bound


class ClassLearner(nn.Module, ABC):
    """A part of a generator that may have learned only some of its run's classes."""

    missing_class_remedy: str

    @abstractmethod
    def find_learned_classes(self) -> set[int]: ...


class TrainedGenerator(nn.Module):
    """A trained generator as a module; `load_generator` returns one.

    Attributes:
        noise_size: The length of a noise vector.
        image_shape: (channels, height, width).
        class_names: The classes of a conditional run; else empty.
        value_range: The values in its data that -1 and 1 stand for, such as (0, 4095); None: 0 and 255.
        unit: "HU" if these are Hounsfield units of DICOM or NIfTI files; else empty.
        round: The rounds that it has trained.

    Example::

        images = generator(torch.randn(16, generator.noise_size))
    """

    unit = ""  # also for a generator that version 0.11 has pickled

    def __init__(
        self,
        module: nn.Module,
        image_shape: Sequence[int],
        *,
        class_names: Sequence[str] = (),
        value_range: tuple[float, float] | None = None,
        round: int = 0,
        unit: str = "",
    ) -> None:
        super().__init__()
        self.module = module
        self.noise_size = int(module.noise_size)  # type: ignore[arg-type]  # every Algorithm.module has it
        self.image_shape = tuple(image_shape)
        self.class_names = tuple(class_names)
        self.value_range = value_range
        self.round = round
        self.unit = unit

    def forward(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        """Maps noise to images.

        Args:
            noise: Standard normal, float32, (n, noise_size).
            labels: In a conditional run the classes, int64, (n,); None: the last column of noise chooses.

        Returns:
            Images (n, *image_shape) in [-1, 1].
        """
        images: Tensor = self.module(noise) if labels is None else self.module(noise, labels)
        return images

    def sample(self, num_images: int, *, seed: int = 0, classes: Sequence[int | str] = ()) -> Tensor:
        """Samples images from a seed; the first ones are the same for any `num_images`.

        Args:
            num_images: How many.
            seed: The seed of the noise.
            classes: The names or numbers of the classes to sample, in turn; by default all learned ones.

        Returns:
            Images (num_images, *image_shape) in [-1, 1].

        Raises:
            ValueError: `num_images` is below 1, or a class is unknown.
        """
        return torch.cat([images for images, _ in self.blocks(num_images, seed=seed, classes=classes)])

    def blocks(
        self, num_images: int, *, seed: int = 0, classes: Sequence[int | str] = ()
    ) -> Iterator[tuple[Tensor, Tensor | None]]:
        """Yields the images of `sample` with their labels, None without classes, up to 100 at a time."""
        if num_images < 1:
            raise ValueError(f"sample: expected at least 1 image, got {num_images}")
        classes = self._select_classes(self._number_classes(classes))
        # Noise is sampled on the CPU, so it is the same for all devices.
        device = next((tensor.device for tensor in self.state_dict().values()), None)
        label_cycle = torch.tensor(classes, device=device)
        for start in range(0, num_images, BLOCK):
            noise = torch.randn(BLOCK, self.noise_size, generator=rng(seed, start, 0, "noise", "sample"))
            labels = None
            if classes:
                labels = label_cycle[torch.arange(start, start + BLOCK) % len(classes)]
            count = min(BLOCK, num_images - start)
            with torch.no_grad(), seeded(derive_seed(seed, start, 0, "layers", "sample"), device):
                images = self(noise.to(device), labels)[:count]
            yield images, None if labels is None else labels[:count]

    def _number_classes(self, classes: Sequence[int | str]) -> list[int]:
        labels = [classes] if isinstance(classes, str) else list(classes)
        if unknown_names := [x for x in labels if isinstance(x, str) and x not in self.class_names]:
            names = ", ".join(self.class_names) or "none, since the run had no labels"
            raise ValueError(f"sample: unknown class {unknown_names[0]!r}; its class_names are {names}")
        return [self.class_names.index(x) if isinstance(x, str) else x for x in labels]

    def _select_classes(self, classes: Sequence[int]) -> list[int]:
        """Returns these classes, or all learned ones. Raises ValueError for one that cannot be sampled."""
        num_classes = len(self.class_names)
        for label in classes:
            if label not in range(num_classes):
                raise ValueError(f"sample: class {label}: the generator has {num_classes} classes, from 0")
        learned_classes = list(range(num_classes))
        for module in self.module.modules():
            if not isinstance(module, ClassLearner):
                continue
            learned_classes = sorted(module.find_learned_classes().intersection(learned_classes))
            for label in classes:
                if label not in learned_classes:
                    raise ValueError(
                        f"sample: class {self.class_names[label]!r} was not learned; "
                        f"{module.missing_class_remedy}, or choose another class"
                    )
        return list(classes) if classes else learned_classes

    def about(self) -> dict[str, Any]:
        """Returns the description that is embedded in the exported files, as JSON values."""
        return {
            "noise_size": self.noise_size,
            "image_shape": list(self.image_shape),
            "class_names": list(self.class_names),
            "value_range": None if self.value_range is None else list(self.value_range),
            "round": self.round,
            **({"unit": self.unit} if self.unit else {}),
        }


def fits_16_bits(value_range: tuple[float, float]) -> bool:
    """Returns whether drawn images of this range are stored as uint16."""
    low, high = value_range
    return float(low).is_integer() and float(high).is_integer() and low >= 0 and 255 < high < 2**16


def export(generator: TrainedGenerator, folder: Path, name: str = PROGRAM) -> None:
    """Writes the generator into `folder`, as a program of torch.export and as its parameters.

    The program takes noise, (n, noise_size), and in a conditional run labels, (n,), for any n from 1. It
    opens in the version of torch that writes it, and usually in later ones.
    name: of the program's file; the parameters have the same one, ending in .safetensors.
    """
    export_parameters(generator, (folder / name).with_suffix(".safetensors"))
    _export_generator(generator, folder / name)


def export_parameters(generator: TrainedGenerator, path: Path) -> None:
    # Without the wrapper around `net`, the keys are those of the user's own network.
    net = getattr(generator.module, "net", generator.module)
    write_stored(path, net.state_dict(), generator.about())


def _export_generator(generator: TrainedGenerator, path: Path) -> None:
    # The example has two images, because torch.export treats a size of 1 as a constant.
    inputs = [torch.zeros(2, generator.noise_size)]
    if generator.class_names:
        inputs.append(torch.zeros(2, dtype=torch.int64))
    batch_dim = torch.export.Dim("images", max=MAX_BATCH_SIZE)
    dynamic_shapes = tuple({0: batch_dim} for _ in inputs)
    export_program(generator.module, tuple(inputs), dynamic_shapes, generator.about(), path)


def export_program(
    module: nn.Module,
    inputs: tuple[Tensor, ...],
    dynamic_shapes: tuple[object, ...],
    about: Mapping[str, object],
    path: Path,
) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns about its own internals
        program = torch.export.export(module, inputs, dynamic_shapes=dynamic_shapes, strict=False)
        for node in program.graph.nodes:  # places in this machine's source files, of no use elsewhere
            node.meta.pop("stack_trace", None)
        buffer = io.BytesIO()
        description = {**about, "torch_version": torch.__version__}
        torch.export.save(program, buffer, extra_files={ABOUT: json.dumps(description)})
    write_file(path, buffer.getvalue())
