"""Exceptions of dance; messages name the value or the missing package, and the remedy."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

__all__ = [
    "DanceError",
    "DeviceError",
    "FrameError",
    "NonFiniteError",
    "PeerError",
    "PictureError",
    "RunEndedError",
    "UnavailableError",
    "VersionError",
]


class DanceError(Exception):
    """Base class of the exceptions of this package; wrong arguments raise plain ``ValueError``."""


class FrameError(DanceError, ValueError):
    """Bytes that are not a valid packet, or not the packet that was expected."""


class VersionError(DanceError, ValueError):
    """Ranks that run different versions of dance."""


class NonFiniteError(DanceError, ValueError):
    """An input with NaN or infinity.

    ``index`` is the first such element of the flattened input. If an encode raised it, ``packet`` holds all
    other elements: send it, or restore the state that was updated.
    """

    def __init__(self, message: str, index: int = -1, packet: Any = None) -> None:
        super().__init__(message)
        self.index = index
        self.packet = packet


class PictureError(DanceError, ValueError):
    """An image, or a set of images, that cannot be read."""


class UnavailableError(DanceError):
    """A feature that this build or this machine lacks, for example a GPU."""


class DeviceError(DanceError):
    """A GPU failure; results on the stream since the last successful call are undefined."""


class PeerError(DanceError):
    """A peer sent an invalid message, or did not respond."""


class RunEndedError(PeerError):
    """The run has ended while this node was away."""


@contextmanager
def blame_sender(node: int) -> Iterator[None]:
    """Turns a decoding error in the block into a PeerError that names the sender, ``node``."""
    try:
        yield
    except (ValueError, OverflowError) as error:
        raise PeerError(f"node {node} sent an invalid message: {error!s:.200}") from error


# By module: its package, and the extra of pyproject.toml that installs it ("" for a required dependency).
PACKAGES = {
    "numpy": ("numpy", ""),
    "chardet": ("chardet", ""),
    "msgspec": ("msgspec", ""),
    "rich": ("rich", ""),
    "shtab": ("shtab", ""),
    "torch": ("torch", "torch"),
    "sklearn": ("scikit-learn", "gan"),
    "scipy": ("scipy", "gan"),
    "safetensors": ("safetensors", "gan"),
    "PIL": ("pillow", "gan"),
    "matplotlib": ("matplotlib", "gan"),
    "platformdirs": ("platformdirs", "gan"),
    "requests": ("requests", "gan"),
    "pooch": ("pooch", "gan"),
    "jinja2": ("jinja2", "gan"),
    "cloudpickle": ("cloudpickle", "gan"),
    "tomli": ("tomli", "gan"),
    "fsspec": ("fsspec", "patches"),
    "aiohttp": ("aiohttp", "patches"),
    "filelock": ("filelock", "patches"),
    "asyncssh": ("asyncssh", "sites"),
    "huggingface_hub": ("huggingface-hub", "gan"),
    "pydicom": ("pydicom", "fit"),
    "nibabel": ("nibabel", "fit"),
    "pycocotools": ("pycocotools", "fit"),
    "transformers": ("transformers", "transformers"),
    "accelerate": ("accelerate", "accelerate"),
    "lightning": ("lightning", "lightning"),
    "cupy": ("cupy-cuda13x", "cupy"),
    "cryptography": ("cryptography", "secure"),
}


def remedy(who: str, error: ImportError) -> str | None:
    """Returns an install hint for the module that ``who`` lacks, or None if it is not in `PACKAGES`.

    The command lists the packages of the module's extra. Unlike a path to dance, it works in any folder.
    """
    package, extra = PACKAGES.get((error.name or "").partition(".")[0], ("", ""))
    if not package:
        return None
    packages = [name for name, its_extra in PACKAGES.values() if its_extra == extra]
    return f"{who} needs {package}: pip install {' '.join(packages)}"


@contextmanager
def needed_by(who: str) -> Iterator[None]:
    """Adds an install hint to errors about missing packages, within a block or a decorated function."""
    try:
        yield
    except ModuleNotFoundError as error:
        text = remedy(who, error)
        if text is None:
            raise
        raise ModuleNotFoundError(text, name=error.name) from None
