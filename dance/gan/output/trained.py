"""The generator of a saved run: as a torch module, and as files that PyTorch opens without `dance`.

    RUN/generator.pt2           torch.export.load("generator.pt2").module()(noise) gives images
    RUN/generator.safetensors   its parameters by name, for your own network

Both embed the same description (`TrainedGenerator.about`).
"""

from __future__ import annotations

import dataclasses
import io
import json
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from dance.codecs.packet import derive_seed
from dance.errors import DanceError
from dance.gan.algorithms.base import build_evaluated
from dance.gan.algorithms.experts.hub import Mixture
from dance.gan.config import RunConfig
from dance.gan.models import Models
from dance.gan.models.build import count_parameters
from dance.gan.models.build import generator as built_generator
from dance.gan.models.custom import is_known, registered
from dance.gan.models.from_noise import Choice
from dance.gan.models.gaussians import LEAST, Gaussians
from dance.gan.models.torch_defaults import plain_torch, rng, seeded
from dance.gan.nodes.node_data import RunData, declared_range, is_private, run_data
from dance.gan.output import checkpoint
from dance.gan.output.progress import say
from dance.gan.output.report import write_file

PROGRAM = "generator.pt2"
ABOUT = "about.json"  # the description's name within generator.pt2
# Marks checkpoints and offline files that take `Choice.make_relative`; earlier ones sample as they did.
RELATIVE = "relative_choice"
# The fixed batch size of sampling: a batch of another size may round differently.
BLOCK = 100
_MOST_AT_ONCE = 2**31 - 1  # of the exported program; torch 2.6 refuses to export one without a bound
_LARGEST_SIDE = 1024  # of images whose size an old checkpoint does not tell


class TrainedGenerator(nn.Module):
    """A trained generator as a module; `load_generator` returns one.

    Attributes:
        noise_size: The length of a noise vector.
        image_shape: (channels, height, width).
        class_names: The classes of a conditional run; else empty.
        value_range: The values in its data that -1 and 1 stand for, such as (0, 4095); None: 0 and 255.
        round: The rounds that it has trained.

    Example::

        images = generator(torch.randn(16, generator.noise_size))
    """

    def __init__(
        self,
        module: nn.Module,
        image_shape: Sequence[int],
        *,
        class_names: Sequence[str] = (),
        value_range: tuple[float, float] | None = None,
        round: int = 0,
    ) -> None:
        super().__init__()
        self.module = module
        self.noise_size = int(module.noise_size)  # type: ignore[arg-type]  # every Algorithm.module has it
        self.image_shape = tuple(image_shape)
        self.class_names = tuple(class_names)
        self.value_range = value_range
        self.round = round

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

    def sample(self, num_images: int, *, seed: int = 0, classes: Sequence[int] = ()) -> Tensor:
        """Samples images from a seed; the first ones are the same for any `num_images`.

        Args:
            num_images: How many.
            seed: The seed of the noise.
            classes: The numbers of the classes to sample, in turn; none given: all that it has learned.

        Returns:
            Images (num_images, *image_shape) in [-1, 1].

        Raises:
            ValueError: `num_images` is below 1, or a class is unknown.
        """
        return torch.cat([images for images, _ in self.blocks(num_images, seed=seed, classes=classes)])

    def blocks(
        self, num_images: int, *, seed: int = 0, classes: Sequence[int] = ()
    ) -> Iterator[tuple[Tensor, Tensor | None]]:
        """Yields the images of `sample` with their labels, None without classes, up to 100 at a time."""
        if num_images < 1:
            raise ValueError(f"sample: expected at least 1 image, got {num_images}")
        known = range(len(self.class_names))
        if wrong := [number for number in classes if number not in known]:
            raise ValueError(f"sample: class {wrong[0]}: the generator has {len(known)} classes, from 0")
        fits = [each.labels.tolist() for each in self.module.modules() if isinstance(each, Gaussians)]
        learned = sorted({*known}.intersection(*fits))  # a class without sketches would get those of others
        if wrong := [number for number in classes if number not in learned]:
            raise ValueError(
                f"sample: class {self.class_names[wrong[0]]!r} was not learned; add the generator of a node "
                f"with {LEAST} images of it, or choose another class"
            )
        # Noise is sampled on the CPU, so it is the same for all devices.
        device = next((tensor.device for tensor in self.state_dict().values()), None)
        shown = torch.tensor(list(classes or learned), device=device)
        for start in range(0, num_images, BLOCK):
            noise = torch.randn(BLOCK, self.noise_size, generator=rng(seed, start, 0, "noise", "sample"))
            labels = shown[torch.arange(start, start + BLOCK) % len(shown)] if len(shown) else None
            count = min(BLOCK, num_images - start)
            with torch.no_grad(), seeded(derive_seed(seed, start, 0, "layers", "sample"), device):
                images = self(noise.to(device), labels)[:count]
            yield images, None if labels is None else labels[:count]

    def about(self) -> dict[str, Any]:
        """Returns the description that is embedded in the exported files, as JSON values."""
        return {
            "noise_size": self.noise_size,
            "image_shape": list(self.image_shape),
            "class_names": list(self.class_names),
            "value_range": None if self.value_range is None else list(self.value_range),
            "round": self.round,
        }


def about_images(config: RunConfig, data: RunData) -> dict[str, Any]:
    """Returns a checkpoint's metadata about the run's images: shape, classes and range."""
    named = [data.real] if data.real is not None else []
    named += [] if data.folders is None else list(data.folders.nodes.values())
    names: Sequence[str] = ()
    if config.conditional:
        known = [*(each.class_names for each in named), *(part.class_names for part in data.parts)]
        names = next((each for each in known if len(each) == config.num_classes), ())
        names = names or [str(number) for number in range(config.num_classes)]
    span = next((each.value_range for each in named if each.value_range), None)
    span = span or (None if named else _range_of_more_bits(config))
    span = declared_range(config) if is_private(config) else span
    return {
        "shape": list(data.parts[0].shape[1:]),
        "class_names": list(names),
        "range": None if span is None else list(span),
        RELATIVE: True,
    }


def _range_of_more_bits(config: RunConfig) -> tuple[float, float] | None:
    """Returns `config.image_range` if it exceeds 8 bits; the fallback when no images are available."""
    return config.image_range if config.image_range is not None and config.image_range[1] > 255 else None


@plain_torch()
def load_generator(
    run: str | Path,
    *,
    raw: bool = False,
    models: Models | None = None,
    image_shape: Sequence[int] | None = None,
) -> TrainedGenerator:
    """Loads the generator from a run's newest checkpoint.

    Args:
        run: The folder of a run, or of one of its rounds (RUN/checkpoints/round-00000500).
        raw: Without the moving average of its weights; for distilled experts, their mixture.
        models: The custom networks that `dance.gan.run` was given.
        image_shape: (channels, height, width), only for a run of dance 0.1 whose data is gone.

    Returns:
        The generator, on the CPU and in eval mode.

    Raises:
        DanceError: The folder holds no generator, or a damaged one.

    Example::

        images = load_generator("runs/first").sample(1000, seed=1)
    """
    folder = Path(run).expanduser()
    newest = _newest(folder)
    saved = checkpoint.load(newest, 0)
    config = checkpoint.config_of(newest, saved)
    with registered((models or Models()).generator, "generator") as own:
        config = dataclasses.replace(config, generator=own or config.generator)
        if not is_known(config.generator):
            exported = f", or use {folder / PROGRAM}" * (folder / PROGRAM).exists()
            raise ValueError(
                f"the generator of {folder} was given from Python; give it again, as "
                f"dance.gan.load_generator({str(folder)!r}, models=Models(generator=...)){exported}"
            )
        known = saved.meta.get("images") or {}
        shape = image_shape or known.get("shape") or _old_shape(config, saved.tensors["w"].numel(), folder)
        names = known.get("class_names") or [str(n) for n in range(config.num_classes)]
        span = known["range"] if "range" in known else _range_of_more_bits(config)
        evaluated = build_evaluated(dataclasses.replace(config, device="cpu"), shape)
        evaluated.load_state_dict(saved.tensors)
        module = evaluated.module(raw=raw)
    if known.get(RELATIVE) and isinstance(choice := getattr(module, "choice", None), Choice):
        choice.make_relative(int(module.latent))  # type: ignore[arg-type]
        if isinstance(module, Mixture) and (config.generator or config.model) == "mlp" and not choice.narrow:
            module.keep_means()
    return TrainedGenerator(
        module,
        shape,
        class_names=names if config.conditional else (),
        value_range=None if span is None else (span[0], span[1]),
        round=saved.round,
    )


def _newest(folder: Path) -> Path:
    """Returns the newest round with a part of node 0, which holds the generator."""
    newest = checkpoint.latest(folder, 0)
    if newest is not None:
        return newest
    if not folder.exists():
        raise DanceError(f"{folder} does not exist; give the --out folder of a run")
    if checkpoint.latest(folder) or any(folder.glob("checkpoints/round-*/node-*.json")):
        text = "its generator is at the machine of node 0; take that machine's folder"
    elif (folder / "config.json").exists():
        text = "the run has saved no round yet; wait for its first checkpoint (--checkpoint-every)"
    else:
        text = "give the --out folder of a run of `dance train`"
    raise DanceError(f"{folder} holds no generator: {text}")


def _old_shape(config: RunConfig, numel: int, folder: Path) -> tuple[int, ...]:
    """Returns the image shape of a 0.1 run: its data's, or the only square with `numel` parameters."""

    def fits(shape: tuple[int, ...]) -> bool:
        with suppress(ValueError):  # too small for the model
            return count_parameters(built_generator, config, shape) == numel
        return False

    with suppress(DanceError, ValueError, OSError):
        if fits(shape := tuple(run_data(dataclasses.replace(config, simulate=True)).parts[0].shape[1:])):
            return shape
    sides = range(1, _LARGEST_SIDE) if config.image_size is None else [config.image_size]
    found = [(c, side, side) for side in sides for c in (1, 3) if fits((c, side, side))]
    if len(found) != 1:
        raise DanceError(
            f"{folder} does not say which size its images have, and its data ({config.data}) is not there; "
            "put the data back, or call dance.gan.load_generator with image_shape=(channels, height, width)"
        )
    return found[0]


def export(generator: TrainedGenerator, folder: Path, name: str = PROGRAM) -> None:
    """Writes the generator into `folder`, as a program of torch.export and as its parameters.

    The program takes noise, (n, noise_size), and in a conditional run labels, (n,), for any n from 1. It
    opens in the version of torch that writes it and in later ones.
    name: of the program's file; the parameters have the same one, ending in .safetensors.
    """
    from safetensors.torch import save

    about = generator.about()
    inner = getattr(generator.module, "net", generator.module)
    tensors = {each: tensor.detach().clone().contiguous() for each, tensor in inner.state_dict().items()}
    texts = {each: json.dumps(value) for each, value in about.items()}
    write_file((folder / name).with_suffix(".safetensors"), save(tensors, metadata=texts))
    size = torch.export.Dim("images", max=_MOST_AT_ONCE)
    given: tuple[Tensor, ...] = (torch.zeros(2, generator.noise_size),)
    if generator.class_names:
        given = (*given, torch.zeros(2, dtype=torch.int64))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns about its own internals
        program = torch.export.export(
            generator.module, given, dynamic_shapes=tuple({0: size} for _ in given), strict=False
        )
        for node in program.graph.nodes:  # places in this machine's source files, of no use elsewhere
            node.meta.pop("stack_trace", None)
        buffer = io.BytesIO()
        torch.export.save(program, buffer, extra_files={ABOUT: json.dumps(about)})
    write_file(folder / name, buffer.getvalue())


def export_run(folder: Path, models: Models | None = None) -> None:
    """Exports the generator of a finished run into its folder; a failure is only reported."""
    try:
        export(load_generator(folder, models=models), folder)
    except (Exception, KeyboardInterrupt) as error:  # networks that torch.export refuses, or a full disk
        say(f"{folder / PROGRAM} is not written: {in_words(error)}")


def in_words(error: BaseException) -> str:
    """Returns the error of any library as one line."""
    return f"{type(error).__name__}: {error}".strip(": ").splitlines()[0]
