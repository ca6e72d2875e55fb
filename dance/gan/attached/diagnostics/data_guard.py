"""`DataGuard` refuses the generator's inputs that would show a site's real data to rank 0.

The *data* of a batch are its first item, its images, and further items too wide to be labels. A *table* is
such an item that is no image. The guard looks at a sample of the values, and so recognizes data that were
changed on their way, and images from elsewhere. It skips class numbers and the results of `gan.randn`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from weakref import ReferenceType, ref

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import adaptive_avg_pool2d

from dance.gan.attached.base.role import USE_DATA_PARALLEL
from dance.gan.attached.diagnostics import resemblance
from dance.gan.attached.diagnostics.resemblance import Array
from dance.gan.common.trees import find_leaves

_MIN_SIDE = 3  # of an image
_MIN_SIGNAL = 32  # the length from which a vector may be a signal, or a flattened image
_MAX_COLOURS = 4  # of an image whose channels come last
_MAX_IMAGES = 8
_MAX_CHANNELS = 8
_MAX_SIDE = 32
_MAX_ROWS = 32
_MAX_COLUMNS = 256
_MAX_SIGNAL = 4096
_MAX_SEARCHED = 16384
_MIN_IMAGE_SMOOTHNESS = 0.2
_MIN_SIGNAL_SMOOTHNESS = 0.5
_INDEPENDENT_PLANES = 4  # the rows of a preview may be interpolated between a few


class DataGuard:
    """The guard of a site that lacks the generator, and has not agreed to send its data there."""

    def __init__(self) -> None:
        self._data: list[Tensor] = []  # of the latest batch
        self._noise: tuple[ReferenceType[Tensor], int] | None = None  # with the count of its writes
        self._trains_on_flat_noise = False  # such as uniform noise, in the shape of images

    def set_batch(self, batch: object) -> None:
        """Takes the batch that the script is about to train on."""
        self._data = _find_data(batch)

    def note_noise(self, noise: Tensor) -> None:
        """Takes a result of `gan.randn`, which needs no test while it stays unchanged."""
        self._noise = None if noise.is_inference() else (ref(noise), noise._version)

    @torch.no_grad()
    def check_inputs(self, inputs: object, *, is_training: bool, batch: object = None) -> None:
        """Raises ValueError if ``inputs`` show real data. Without ``batch`` they belong to the latest one."""
        data = self._data if batch is None else _find_data(batch)
        for tensor in _list_tensors(inputs):
            if tensor.dim() < 2 or self._is_known_noise(tensor):
                continue
            if _is_image(tensor):
                shows_data = self._is_picture(tensor, data, is_training=is_training and bool(data))
            else:
                shows_data = _has_rows(tensor, data)
            if shows_data:
                raise ValueError(
                    f"attach: the generator's input of shape {tuple(tensor.shape)} looks like this site's "
                    "real data, not like noise or labels, and rank 0 would see these images or rows. If this "
                    "site agrees to that, pass share_data=True to attach; to keep them here, "
                    f"{USE_DATA_PARALLEL}"
                )

    def _is_known_noise(self, tensor: Tensor) -> bool:
        return self._noise is not None and self._noise[0]() is tensor and self._noise[1] == tensor._version

    def _is_picture(self, tensor: Tensor, data: list[Tensor], *, is_training: bool) -> bool:
        images = _to_images(tensor)
        planes = _read(_thin_planes(_select_channels(images[:_MAX_IMAGES])))
        varying = [channel for channel in planes.swapaxes(0, 1) if np.ptp(channel, axis=(1, 2)).any()]
        is_smooth = any(_is_smooth(channel, tensor) for channel in varying)
        if is_smooth or any(_is_resized(images, item) or _is_copied(images[0], item) for item in data):
            return True
        # Only the data of a batch tell uniform noise from fine-grained images.
        may_be_picture = tensor.dim() == 4 or not tensor.is_floating_point()
        has_colours = may_be_picture and 0 < len(varying) <= images.shape[1] <= _MAX_COLOURS
        is_flat = has_colours and resemblance.is_flat(np.stack(varying))
        self._trains_on_flat_noise |= is_flat and is_training
        return is_flat and not self._trains_on_flat_noise


def _list_tensors(value: object) -> Iterator[Tensor]:
    for leaf in find_leaves(value):
        if isinstance(leaf, np.ndarray) and leaf.dtype.kind in "fiub" and leaf.dtype.isnative:
            is_shareable = leaf.flags.writeable and leaf.flags.c_contiguous
            yield torch.from_numpy(leaf if is_shareable else leaf.copy())
        elif isinstance(leaf, Tensor) and leaf.layout == torch.strided and not leaf.is_nested:
            yield torch.view_as_real(leaf.resolve_conj()) if leaf.is_complex() else leaf


def _find_data(batch: object) -> list[Tensor]:
    """Returns the data of ``batch``, of which it reads only the shapes."""
    items = [item for item in _list_tensors(batch) if item.dim() > 1 and item.numel()]
    if not items:
        return []
    first, *others = items
    least_width = max(2, min(_MIN_SIGNAL, _get_width(first) / 2))
    return [first, *(item for item in others if _is_image(item) or _get_width(item) >= least_width)]


def _get_width(tensor: Tensor) -> int:
    return math.prod(tensor.shape[1:])


def _has_channels_last(tensor: Tensor) -> bool:
    return (
        tensor.dim() == 4
        and tensor.shape[3] <= _MAX_COLOURS < tensor.shape[1]
        and tensor.shape[2] > tensor.shape[3]
    )


def _is_image(tensor: Tensor) -> bool:
    sides = tensor.shape[1:3] if _has_channels_last(tensor) else tensor.shape[-2:]
    return tensor.dim() > 2 and tensor.numel() > 0 and min(sides) >= _MIN_SIDE


def _to_images(tensor: Tensor) -> Tensor:
    """Returns the shape (n, channels, height, width), with the slices of a volume as channels."""
    if _has_channels_last(tensor):
        return tensor.permute(0, 3, 1, 2)
    return tensor.unsqueeze(1) if tensor.dim() == 3 else tensor[:_MAX_ROWS].flatten(1, -3)


def _select_channels(images: Tensor) -> Tensor:
    """Keeps the first and the last channels, where a script joins images to noise, and some in between."""
    count = images.shape[1]
    if count <= _MAX_CHANNELS:
        return images
    return images[:, torch.linspace(0, count - 1, _MAX_CHANNELS, device="cpu").round().long().tolist()]


def _thin_planes(images: Tensor) -> Tensor:
    height, width = images.shape[-2:]
    return images[..., :: math.ceil(height / _MAX_SIDE), :: math.ceil(width / _MAX_SIDE)]


def _thin_out(tensor: Tensor) -> Tensor:
    """Returns rows with evenly spread values of the first samples."""
    width = _get_width(tensor)
    return tensor[:_MAX_ROWS].flatten(1)[:, :: math.ceil(width / _MAX_COLUMNS) | 1]


def _read(tensor: Tensor) -> Array:
    values = tensor.detach().cpu().double().numpy()
    return values if np.isfinite(values.sum()) else np.where(np.isfinite(values), values, 0.0)


def _is_smooth(planes: Array, tensor: Tensor) -> bool:
    """A tensor of three axes may repeat one latent code along the second, so only its rows count."""
    if tensor.dim() == 3:
        planes = planes.reshape(-1, 1, planes.shape[2])
    smoothness = resemblance.measure_smoothness(planes)
    rows = min(
        len(tensor), _INDEPENDENT_PLANES if tensor.shape[1] <= _MAX_CHANNELS or tensor.dim() == 3 else 1
    )
    count = rows * planes.size // min(len(tensor), _MAX_IMAGES)
    return smoothness > _MIN_IMAGE_SMOOTHNESS and resemblance.is_significant(smoothness, count)


def _is_resized(images: Tensor, item: Tensor) -> bool:
    """Returns whether a channel of ``images`` follows one of ``item``, at a common size."""
    if not _is_image(item):
        is_same_size = images.numel() == item.numel() and len(images) == len(item)
        return is_same_size and resemblance.are_alike(_read(_thin_out(images)), _read(_thin_out(item)))
    count = min(len(images), len(item), _MAX_IMAGES)
    both = [_select_channels(each[:count]) for each in (images, _to_images(item))]
    height, width = (min(both[0].shape[axis], both[1].shape[axis], _MAX_SIDE) for axis in (2, 3))
    own, real = (_read(adaptive_avg_pool2d(each.float(), (height, width))).swapaxes(0, 1) for each in both)
    # Without the mean of each plane, a label that is spread over a plane has nothing left.
    own, real = (each - each.mean((2, 3), keepdims=True) for each in (own, real))
    return any(resemblance.are_alike(first, second) for first in own for second in real)


def _is_copied(image: Tensor, item: Tensor) -> bool:
    return resemblance.are_copied(_read(_thin_out(image)).flatten(), _read_start(item))


def _read_start(item: Tensor) -> Array:
    return _read(item[: math.ceil(_MAX_SEARCHED / _get_width(item))].flatten()[:_MAX_SEARCHED])


def _has_rows(tensor: Tensor, data: list[Tensor]) -> bool:
    """Returns whether vectors are signals, flattened images, or rows of a table in ``data``."""
    if tensor.numel() == 0:
        return False
    may_be_signal = _get_width(tensor) >= _MIN_SIGNAL and (
        tensor.is_floating_point() or tensor.dtype == torch.uint8
    )
    if may_be_signal and _is_signal(_read(tensor[:_MAX_IMAGES].flatten(1)[:, -_MAX_SIGNAL:])):
        return True
    for item in data:
        if _is_image(item):
            if may_be_signal and _is_flattened(tensor, item):
                return True
        elif _is_from_table(tensor, item, is_only_data=len(data) == 1):
            is_loaded_noise = _is_image(data[0]) and resemblance.is_standard(_read(_thin_out(item)))
            if not is_loaded_noise:
                return True
    return False


def _is_signal(rows: Array) -> bool:
    smoothness = resemblance.measure_smoothness(resemblance.centre(rows)[:, None])
    return smoothness > _MIN_SIGNAL_SMOOTHNESS and resemblance.is_significant(smoothness, rows.shape[1])


def _is_flattened(tensor: Tensor, item: Tensor) -> bool:
    """Returns whether ``tensor`` holds the images of ``item`` as vectors, at their size or a fraction."""
    width = _get_width(tensor)
    if width >= _get_width(item):
        return any(resemblance.are_alike(rows, real) for rows, real in _pair_ends(tensor, item))
    channels, height, image_width = _to_images(item[:1]).shape[1:]
    factor = math.isqrt(_get_width(item) // width)
    shape = (-1, channels, height // factor, image_width // factor)
    return math.prod(shape[1:]) == width and _is_resized(tensor[:_MAX_IMAGES].reshape(shape), item)


def _pair_ends(tensor: Tensor, item: Tensor) -> Iterator[tuple[Array, Array]]:
    """Yields the first and the last columns of ``tensor`` that could be all of ``item``, each with that."""
    count = min(len(tensor), len(item), _MAX_ROWS)
    rows = tensor[:count].flatten(1)
    width = _get_width(item)
    if rows.shape[1] >= width:
        real = _read(_thin_out(item[:count]))
        for start in {0, rows.shape[1] - width}:
            yield _read(_thin_out(rows[:, start : start + width])), real


def _is_from_table(tensor: Tensor, table: Tensor, *, is_only_data: bool) -> bool:
    """Whole numbers are labels beside other data, and so is one column of a wider table."""
    count = min(len(tensor), len(table), _MAX_ROWS)
    real = _read(_thin_out(table[:count]))
    if (real == real.round()).all():
        is_data = is_only_data and int(np.count_nonzero(real, axis=1).max()) > 1
        return is_data and any(resemblance.are_alike_in_columns(*pair) for pair in _pair_ends(tensor, table))
    for end, real_end in _pair_ends(tensor, table):
        is_compared = resemblance.find_continuous(end) | (_get_width(table) > _MAX_COLUMNS)
        if resemblance.are_alike_in_columns(end[:, is_compared], real_end[:, is_compared]):
            return True
    if _get_width(table) > _MAX_COLUMNS or not tensor.is_floating_point():
        return False
    rows = _read(tensor[:count].flatten(1)[:, :_MAX_COLUMNS])
    rows = rows[:, resemblance.find_continuous(rows)]
    if resemblance.count_copied_columns(rows, real) >= min(2, _get_width(table)):
        return True
    return rows.shape[1] > 1 and resemblance.are_copied(rows.flatten(), _read_start(table))
