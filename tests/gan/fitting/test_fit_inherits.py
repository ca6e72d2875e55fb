"""`dance fit --start-from`, against the samples of the earlier generator."""

import shutil
from dataclasses import replace

import pytest
import torch

from benchmarks.gpu.fit import COLOURS, write_discs
from dance.gan import fit, load_generator
from dance.gan.common.trained import export_parameters
from dance.gan.fitting.inheriting import inherit
from dance.gan.styled.runs import Parent, RunInfo, SiteInfo, read_info, wrap_generator

NOISE = torch.randn(2, 64, generator=torch.Generator().manual_seed(0))


def describe(names, classes=(), channels=3):
    site = SiteInfo(name="", channels=channels, class_names=list(classes), value_range=None, holds_out=False)
    return RunInfo(
        number=7, image_size=32, pad=False, sites=[replace(site, name=x) for x in names], folders=[]
    )


def write_run(folder, info, spoils_first_site=False):
    torch.manual_seed(0)
    net = info.build_generator().requires_grad_(False)
    for name, weight in net.named_parameters():
        weight += 0.05 * torch.randn_like(weight)
        if spoils_first_site and (name == "tints" or ("norm" in name and weight.dim() == 2)):
            weight[0 if name == "tints" else 16] += 1
    folder.mkdir(exist_ok=True)
    (folder / "fit.json").write_text(info.to_json())
    export_parameters(wrap_generator(net, info, 50), folder / "generator.safetensors")
    return net


def start_from(folder, info):
    net = info.build_generator()
    inherit(net, info, folder)
    return net


def draw(net, site, label=0):
    return net(NOISE, torch.full((2,), site), torch.full((2,), label))


@pytest.mark.parametrize(
    ("old_classes", "old_label", "new_classes", "new_label"),
    [
        ([], 0, [], 0),
        (["benign", "cyst"], 0, ["Adenoma", "Benign"], 1),
        (["benign"], 0, [], 0),
        ([], 0, ["benign", "cyst"], 1),
    ],
)
def test_sites_and_classes_are_matched_by_name(
    tmp_path, capsys, old_classes, old_label, new_classes, new_label
):
    old = write_run(tmp_path, describe("abc", old_classes))
    new = start_from(tmp_path, describe("cdb", new_classes))
    for old_site, new_site in ((2, 0), (1, 2)):
        torch.testing.assert_close(draw(new, new_site, new_label), draw(old, old_site, old_label))
    assert "new sites: d\n  dropped sites: a\n" in capsys.readouterr().out


@pytest.mark.parametrize("names", ["bc", "c"])
def test_nothing_remains_of_a_withdrawn_style(tmp_path, names):
    states = []
    for spoils in (False, True):
        write_run(tmp_path, describe("ab"), spoils)
        states.append(start_from(tmp_path, describe(names)).state_dict())
    torch.testing.assert_close(*states, rtol=0, atol=0)


@pytest.mark.parametrize(("old_channels", "new_channels"), [(1, 3), (3, 1)])
def test_other_channels_begin_in_grey(tmp_path, old_channels, new_channels):
    old = write_run(tmp_path, describe("a", channels=old_channels))
    images = draw(start_from(tmp_path, describe("a", channels=new_channels)), 0)
    torch.testing.assert_close(images, draw(old, 0).mean(1, keepdim=True).expand_as(images))


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"start_from": "."}, "holds no run"),
        ({"image_size": 64}, "--image-size 32"),
        ({"out": "old"}, "new --out"),
    ],
)
def test_a_wrong_start_is_refused_before_the_folders_are_read(tmp_path, monkeypatch, settings, words):
    monkeypatch.chdir(tmp_path)
    write_run(tmp_path / "old", describe("a"))
    with pytest.raises(ValueError, match=words):
        fit("a", **{"start_from": "old", "image_size": 32} | settings)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("networks")
def test_a_run_starts_from_the_weights_and_resumes_without_them(tmp_path):
    old = write_run(tmp_path / "old", describe(["gone", "red"]))
    folders = [write_discs(tmp_path / name, colour) for name, colour in COLOURS.items()]
    settings = {"out": tmp_path / "new", "start_from": tmp_path / "old", "image_size": 32, "evaluate": False}
    fit(folders, steps=2, seed=1, **settings)
    shutil.rmtree(tmp_path / "old")
    run = fit(folders, steps=4, seed=1, **settings)
    assert (read_info(run).parent, load_generator(run).round) == (Parent(7, 50), 4)
    [tints] = [weight for name, weight in load_generator(run).named_parameters() if name.endswith("tints")]
    assert (tints - old.tints[1]).abs().max() < 4 * 2 * 2e-3  # Adam's step n is at most root n times the rate
