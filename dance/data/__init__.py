"""Image datasets: known by name, or read from folders, array files and torch Datasets.

    surveys, sites   `index_folder`: a site's table or folder, for `dance fit`; `scans` has DICOM and NIfTI
    load, sets       `load` and `fetch`: whole data sets in memory
    guesses          what a folder means if no table says so
    common           what all of these share

Terms:

- To *fit* an image is to convert it to the size, channels and value range that a `Fit` gives.
- A *value range* is the pair of values that stand for black and white.
- A *page* is one image of a file. A TIFF may have several; any other file has one, even an animation.
- The *origin* of images is the file, array or dataset that error messages name.
- A *parsing* of a table is its rows under one guess of its format, such as one delimiter.
"""

from typing import TYPE_CHECKING

from dance.base.lazy import offer_lazily
from dance.data.common.download import cache_dir
from dance.data.common.images import ImageData
from dance.data.common.picture import Fit
from dance.data.guesses.folder_layout import node_folder
from dance.data.load import load, load_folder
from dance.data.sites.folder_dataset import FolderDataset
from dance.data.sites.folder_index import FolderIndex
from dance.data.sites.layout import Layout
from dance.data.surveys import index_folder

# `dance fit` reads only folders.
if TYPE_CHECKING:
    from dance.data.sets.dataset import from_dataset
    from dance.data.sets.idx import read_idx
    from dance.data.sets.partitions import partition
    from dance.data.sets.sources import SOURCES, Available, Source, available, fetch
else:
    __getattr__, __dir__ = offer_lazily(
        __name__,
        **{
            "sets.dataset": ["from_dataset"],
            "sets.idx": ["read_idx"],
            "sets.partitions": ["partition"],
            "sets.sources": ["SOURCES", "Available", "Source", "available", "fetch"],
        },
    )

__all__ = [
    "SOURCES",
    "Available",
    "Fit",
    "FolderDataset",
    "FolderIndex",
    "ImageData",
    "Layout",
    "Source",
    "available",
    "cache_dir",
    "fetch",
    "from_dataset",
    "index_folder",
    "load",
    "load_folder",
    "node_folder",
    "partition",
    "read_idx",
]
