"""Image datasets: known by name, or read from folders, array files and torch Datasets."""

from dance.data.dataset import from_dataset
from dance.data.folder_layout import node_folder
from dance.data.idx import read_idx
from dance.data.images import ImageData
from dance.data.load import load, load_folder
from dance.data.partitions import partition
from dance.data.picture import Fit
from dance.data.sources import SOURCES, Available, Source, available, cache_dir, fetch

__all__ = [
    "SOURCES",
    "Available",
    "Fit",
    "ImageData",
    "Source",
    "available",
    "cache_dir",
    "fetch",
    "from_dataset",
    "load",
    "load_folder",
    "node_folder",
    "partition",
    "read_idx",
]
