"""Image datasets: known by name, or read from folders, array files and torch Datasets.

Terms:

- To *fit* an image is to convert it to the size, channels and value range that a `Fit` gives.
- A *value range* is the pair of values that stand for black and white.
- A *page* is one image of a file. A TIFF may have several; any other file has one, even an animation.
- The *origin* of images is the file, array or dataset that error messages name.
- A *parsing* of a table is its rows under one guess of its format, such as one delimiter.
"""

from typing import TYPE_CHECKING

from dance.base.lazy import offer_lazily
from dance.data.download import cache_dir
from dance.data.folder_dataset import FolderDataset
from dance.data.folder_index import FolderIndex
from dance.data.folder_layout import node_folder
from dance.data.images import ImageData
from dance.data.layout import Layout
from dance.data.load import load, load_folder
from dance.data.picture import Fit
from dance.data.surveys import index_folder

# `dance fit` reads only folders.
if TYPE_CHECKING:
    from dance.data.dataset import from_dataset
    from dance.data.idx import read_idx
    from dance.data.partitions import partition
    from dance.data.sources import SOURCES, Available, Source, available, fetch
else:
    __getattr__, __dir__ = offer_lazily(
        __name__,
        dataset=["from_dataset"],
        idx=["read_idx"],
        partitions=["partition"],
        sources=["SOURCES", "Available", "Source", "available", "fetch"],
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
