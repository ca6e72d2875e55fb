"""The generator of a saved run: as a torch module, and as files that PyTorch opens without `dance`.

    RUN/generator.pt2           torch.export.load("generator.pt2").module()(noise) gives images
    RUN/generator.safetensors   its parameters by name, for your own network

Both embed the same description (`TrainedGenerator.about`).

Node 0 of a run holds its generator. A mixture has one expert per node, and its `Choice` selects one by the
last column of noise.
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
from dance.data import ImageData
from dance.errors import DanceError
from dance.gan.builtin.algorithms.base import build_evaluated
from dance.gan.builtin.algorithms.experts.hub import Mixture
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.models import Models
from dance.gan.builtin.models.build import count_parameters
from dance.gan.builtin.models.build import generator as built_generator
from dance.gan.builtin.models.custom import is_known, registered
from dance.gan.builtin.models.from_noise import Choice
from dance.gan.builtin.models.gaussians import MIN_CLUSTER_IMAGES, Gaussians
from dance.gan.builtin.models.torch_defaults import plain_torch, rng, seeded
from dance.gan.builtin.nodes.node_data import NodeData, RunData, declared_range, is_private, run_data
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.progress import say
from dance.gan.builtin.output.report import write_file

PROGRAM = "generator.pt2"
ABOUT = "about.json"  # the description's name within generator.pt2
# Marks checkpoints and offline files that take `Choice.make_relative`; earlier ones sample as they did.
RELATIVE = "relative_choice"
# The fixed batch size of sampling: a batch of another size may round differently.
BLOCK = 100
_MAX_BATCH_SIZE = 2**31 - 1  # of the exported program; torch 2.6 refuses to export one without a bound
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
        classes = self._select_classes(classes)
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

    def _select_classes(self, classes: Sequence[int]) -> list[int]:
        """Returns these classes, or all learned ones. Raises ValueError for one that cannot be sampled."""
        num_classes = len(self.class_names)
        for label in classes:
            if label not in range(num_classes):
                raise ValueError(f"sample: class {label}: the generator has {num_classes} classes, from 0")
        learned_classes = list(range(num_classes))
        for module in self.module.modules():
            if isinstance(module, Gaussians):  # a class without sketches would get those of others
                sketch_labels = set(module.labels.tolist())
                learned_classes = [label for label in learned_classes if label in sketch_labels]
        for label in classes:
            if label not in learned_classes:
                raise ValueError(
                    f"sample: class {self.class_names[label]!r} was not learned; add the generator of a node "
                    f"with {MIN_CLUSTER_IMAGES} images of it, or choose another class"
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
        }


def describe_images(config: RunConfig, data: RunData) -> dict[str, Any]:
    """Returns a checkpoint's metadata about the run's images: shape, classes and range."""
    datasets = []
    if data.real is not None:
        datasets.append(data.real)
    if data.folders is not None:
        datasets.extend(data.folders.nodes.values())
    value_range = _find_value_range(config, datasets)
    return {
        "shape": list(data.parts[0].shape[1:]),
        "class_names": _find_class_names(config, [*datasets, *data.parts]),
        "range": None if value_range is None else list(value_range),
        RELATIVE: True,
    }


def _find_class_names(config: RunConfig, datasets: Sequence[ImageData | NodeData]) -> list[str]:
    """Returns the classes of a conditional run: from the first dataset that names all, or as numbers."""
    if not config.conditional:
        return []
    for dataset in datasets:
        if len(dataset.class_names) == config.num_classes:
            return list(dataset.class_names)
    return [str(label) for label in range(config.num_classes)]


def _find_value_range(config: RunConfig, datasets: Sequence[ImageData]) -> tuple[float, float] | None:
    """Returns the values in the data that -1 and 1 stand for; None means 0 and 255."""
    if is_private(config):  # a range measured on the images would reveal something about them
        return declared_range(config)
    if not datasets:
        return _high_depth_range(config)
    for dataset in datasets:
        if dataset.value_range:
            return dataset.value_range
    return None


def _high_depth_range(config: RunConfig) -> tuple[float, float] | None:
    """Returns `config.image_range` if it exceeds 8 bits; the fallback when no images are available."""
    if config.image_range is None:
        return None
    _, white = config.image_range
    return config.image_range if white > 255 else None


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
    round_folder = _find_newest_round(folder)
    state = checkpoint.load(round_folder, 0)
    config = checkpoint.config_of(round_folder, state)
    image_meta = state.meta.get("images") or {}  # from `describe_images`; version 0.1 saved none
    custom_generator = None if models is None else models.generator
    with registered(custom_generator, "generator") as custom_name:
        config = dataclasses.replace(config, generator=custom_name or config.generator)
        _check_network_is_known(config, folder)
        shape = image_shape or image_meta.get("shape")
        if not shape:
            shape = _infer_old_shape(config, state.tensors["w"].numel(), folder)
        generator = build_evaluated(dataclasses.replace(config, device="cpu"), shape)
        generator.load_state_dict(state.tensors)
        module = generator.module(raw=raw)
    if image_meta.get(RELATIVE):
        _support_truncation(module, config)

    class_names: list[str] = []
    if config.conditional:
        class_names = image_meta.get("class_names") or [str(label) for label in range(config.num_classes)]
    value_range = image_meta.get("range", _high_depth_range(config))
    if value_range is not None:
        value_range = tuple(value_range)
    return TrainedGenerator(
        module, shape, class_names=class_names, value_range=value_range, round=state.round
    )


def _check_network_is_known(config: RunConfig, folder: Path) -> None:
    """Raises ValueError if the run's generator was a Python object that this process was not given."""
    if is_known(config.generator):
        return
    message = (
        f"the generator of {folder} was given from Python; give it again, as "
        f"dance.gan.load_generator({str(folder)!r}, models=Models(generator=...))"
    )
    if (folder / PROGRAM).exists():
        message += f", or use {folder / PROGRAM}"
    raise ValueError(message)


def _support_truncation(module: nn.Module, config: RunConfig) -> None:
    """Makes scaled-down noise choose the same expert or class, and keeps mlp experts from fading to grey."""
    choice = getattr(module, "choice", None)
    if not isinstance(choice, Choice):
        return
    choice.make_relative(int(module.latent))  # type: ignore[arg-type]
    is_mlp = (config.generator or config.model) == "mlp"
    # Narrow noise has so few columns that its norm does not reveal whether it was scaled.
    if isinstance(module, Mixture) and is_mlp and not choice.narrow:
        module.keep_means()


def _find_newest_round(folder: Path) -> Path:
    """Returns the newest round with a part of node 0, which holds the generator."""
    round_folder = checkpoint.latest(folder, 0)
    if round_folder is not None:
        return round_folder
    if not folder.exists():
        raise DanceError(f"{folder} does not exist; give the --out folder of a run")
    if checkpoint.latest(folder) or any(folder.glob("checkpoints/round-*/node-*.json")):
        remedy = "its generator is at the machine of node 0; take that machine's folder"
    elif (folder / "config.json").exists():
        remedy = "the run has saved no round yet; wait for its first checkpoint (--checkpoint-every)"
    else:
        remedy = "give the --out folder of a run of `dance train`"
    raise DanceError(f"{folder} holds no generator: {remedy}")


def _infer_old_shape(config: RunConfig, numel: int, folder: Path) -> tuple[int, ...]:
    """Returns the image shape of a 0.1 run: its data's, or the only square with `numel` parameters."""

    def fits(shape: tuple[int, ...]) -> bool:
        with suppress(ValueError):  # too small for the model
            return count_parameters(built_generator, config, shape) == numel
        return False

    with suppress(DanceError, ValueError, OSError):
        data = run_data(dataclasses.replace(config, simulate=True))
        shape = tuple(data.parts[0].shape[1:])
        if fits(shape):
            return shape
    sides = range(1, _LARGEST_SIDE) if config.image_size is None else [config.image_size]
    squares = []
    for side in sides:
        squares += [(1, side, side), (3, side, side)]
    matches = [square for square in squares if fits(square)]
    if len(matches) != 1:
        raise DanceError(
            f"{folder} does not say which size its images have, and its data ({config.data}) is not there; "
            "put the data back, or call dance.gan.load_generator with image_shape=(channels, height, width)"
        )
    return matches[0]


def export(generator: TrainedGenerator, folder: Path, name: str = PROGRAM) -> None:
    """Writes the generator into `folder`, as a program of torch.export and as its parameters.

    The program takes noise, (n, noise_size), and in a conditional run labels, (n,), for any n from 1. It
    opens in the version of torch that writes it and in later ones.
    name: of the program's file; the parameters have the same one, ending in .safetensors.
    """
    _export_parameters(generator, (folder / name).with_suffix(".safetensors"))
    _export_program(generator, folder / name)


def _export_parameters(generator: TrainedGenerator, path: Path) -> None:
    from safetensors.torch import save

    # Without the wrapper around `net`, the keys are those of the user's own network.
    net = getattr(generator.module, "net", generator.module)
    tensors = {key: tensor.detach().clone().contiguous() for key, tensor in net.state_dict().items()}
    metadata = {key: json.dumps(value) for key, value in generator.about().items()}
    write_file(path, save(tensors, metadata=metadata))


def _export_program(generator: TrainedGenerator, path: Path) -> None:
    # The example has two images, because torch.export treats a size of 1 as a constant.
    inputs = [torch.zeros(2, generator.noise_size)]
    if generator.class_names:
        inputs.append(torch.zeros(2, dtype=torch.int64))
    batch_dim = torch.export.Dim("images", max=_MAX_BATCH_SIZE)
    dynamic_shapes = tuple({0: batch_dim} for _ in inputs)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns about its own internals
        program = torch.export.export(
            generator.module, tuple(inputs), dynamic_shapes=dynamic_shapes, strict=False
        )
        for node in program.graph.nodes:  # places in this machine's source files, of no use elsewhere
            node.meta.pop("stack_trace", None)
        buffer = io.BytesIO()
        torch.export.save(program, buffer, extra_files={ABOUT: json.dumps(generator.about())})
    write_file(path, buffer.getvalue())


def export_run(folder: Path, models: Models | None = None) -> None:
    """Exports the generator of a finished run into its folder; a failure is only reported."""
    try:
        export(load_generator(folder, models=models), folder)
    except (Exception, KeyboardInterrupt) as error:  # networks that torch.export refuses, or a full disk
        say(f"{folder / PROGRAM} is not written: {describe_error(error)}")


def describe_error(error: BaseException) -> str:
    """Returns the error of any library as one line."""
    return f"{type(error).__name__}: {error}".strip(": ").splitlines()[0]
