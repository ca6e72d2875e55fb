"""Pickles of version 0.11, whose objects had other attributes and whose classes other names."""

import copy
import pickle
from dataclasses import replace

import torch

from benchmarks.gpu.fit import write_discs
from dance.data import Fit, FolderDataset, index_folder
from dance.gan.styled import Features
from dance.gan.styled.runs import RunInfo, SiteInfo, wrap_generator


def reload(value, name=b"", old_name=b""):
    data = pickle.dumps(value, protocol=2)  # which spells names without their lengths
    assert name in data
    return pickle.loads(data.replace(name, old_name))


def test_an_index_and_its_dataset(tmp_path):
    index = index_folder(write_discs(tmp_path, (200, 40, 40), count=3))
    old_index = copy.copy(index)
    for name in ("patients", "masks", "mask_classes", "unit", "warnings"):
        del vars(old_index)[name]
    assert replace(reload(old_index)) == replace(index, warnings=())

    fit = Fit(size=32, channels=3)
    old_dataset = object.__new__(FolderDataset)
    vars(old_dataset).update(_images=index.train, _fit=fit, _labels={"": 4}, _cache={})
    image, label = reload(
        old_dataset, b"sites.folder_dataset\nFolderDataset", b"folder_index\nFolderDataset"
    )[1]
    assert torch.equal(image, FolderDataset(index.train, fit)[1][0])
    assert label == 4


def test_a_generator():
    site = SiteInfo(name="a", channels=1, class_names=["x", "y"], value_range=None, holds_out=False)
    info = RunInfo(number=0, image_size=32, pad=False, sites=[site], folders=[])
    generator = wrap_generator(info.build_generator(), info, 1)
    expected = generator.sample(2, seed=0)
    del generator.module._lacks_classes, generator.unit
    assert torch.equal(reload(generator).sample(2, seed=0), expected)


def test_features_that_have_run(networks):
    images = torch.rand(2, 3, 32, 32)
    features = Features()
    features.extract_pair(images, images)
    twin = reload(features, b"pretrained\nConvolution", b"pretrained\n_Convolution")
    results = []
    for extract in (features, twin):
        torch.manual_seed(0)
        results.append(extract(images))
    torch.testing.assert_close(*results, rtol=0, atol=0)
