"""Classes in the styles of sites that lack them."""

import io
import itertools

import numpy as np
import pytest
import torch
from fitted_runs import describe_run, write_run
from PIL import Image
from scipy.sparse.csgraph import connected_components

from dance.cli import main
from dance.gan import load_generator
from dance.gan.fitting.outputs import draw_class_grid, export_generator
from dance.gan.styled.crossing import describe_unlinked_sites
from dance.gan.styled.pairs import Pairs
from dance.gan.styled.students import Student, Symmetry

LINKED = {"a": ["x", "y"], "b": ["y", "z"]}


def write_tinted(folder, classes_by_site):
    """Each site's samples are bright in the channel of its number."""
    info = describe_run(classes_by_site)
    torch.manual_seed(0)
    net = info.build_generator().requires_grad_(False)
    net.tints += 0.2 * torch.eye(3)[: len(info.sites), :, None, None]
    write_run(folder, info, net, {})
    return info, net


def list_pairs(generator):
    [(images, labels)] = generator.blocks(100)
    return set(zip(images.mean((2, 3)).argmax(1).tolist(), labels.tolist(), strict=True))


def test_no_style_gives_a_class_away_unless_the_user_chooses_that(tmp_path):
    write_tinted(tmp_path, LINKED)
    assert list_pairs(load_generator(tmp_path, all_classes=False)) == {(0, 0), (0, 1), (1, 1), (1, 2)}
    assert list_pairs(load_generator(tmp_path)) == set(itertools.product((0, 1), (0, 1, 2)))
    assert list_pairs(load_generator(tmp_path, site="b", all_classes=True)) == {(1, 0), (1, 1), (1, 2)}
    with pytest.raises(ValueError, match="--all-classes"):
        load_generator(tmp_path, site="b").sample(1, classes=[0])


@pytest.mark.parametrize(
    ("classes_by_site", "flags", "present", "absent"),
    [
        (LINKED, "", ["nobody could check", "a: z", "b: x"], ["links"]),
        (LINKED, "--no-all-classes", [], ["nobody", "links"]),
        (LINKED, "--site a", [], ["--all-classes", "nobody"]),
        (LINKED, "--classes y", [], ["--all-classes"]),
        (LINKED, "--classes x", [], ["--all-classes"]),
        (LINKED, "--all-classes", ["nobody could check", "a: z", "b: x"], ["--all-classes", "links"]),
        (LINKED, "--all-classes --site b --classes x", ["b: x"], ["a: z"]),
        ({"a": ["x", "y"], "b": ["x", "y"]}, "--all-classes", [], ["nobody", "arning"]),
        ({"a": ["x"], "b": ["y"]}, "--all-classes", ["links these groups of sites: (a), (b)"], []),
        ({"a": ["x"], "b": ["y"]}, "--classes x", [], ["nobody", "links"]),
    ],
)
def test_the_terminal_and_the_card_say_what_no_real_image_supports(
    tmp_path, capsys, classes_by_site, flags, present, absent
):
    write_tinted(tmp_path, classes_by_site)
    assert main(["sample", str(tmp_path), "-n", "6", *flags.split()]) == 0
    for text in (capsys.readouterr().out, (tmp_path / "generated" / "README.txt").read_text()):
        assert [words for words in (*present, *absent) if words in text] == present


def add_masks(folder, info, net):
    masks = {number: torch.zeros(100, 32, 32, dtype=torch.uint8) for number in range(len(info.sites))}
    Pairs(info, 800, net, masks, Student(3, 2, segments=True), Symmetry()).save(folder)


@pytest.mark.parametrize("flags", ["", "--no-masks", "--classes x z", "--no-masks --classes x z"])
def test_drawn_arrays_and_pairs_have_each_class_in_each_style(tmp_path, flags):
    add_masks(tmp_path, *write_tinted(tmp_path, LINKED))
    assert main(["sample", str(tmp_path), "-n", "60", "--out", str(tmp_path / "x.npz"), *flags.split()]) == 0
    drawn = np.load(tmp_path / "x.npz")
    pairs = set(zip(drawn["images"].mean((1, 2)).argmax(1), drawn["labels"], strict=True))
    assert pairs == set(itertools.product((0, 1), (0, 2) if "x" in flags else (0, 1, 2)))


@pytest.mark.medium
def test_the_exported_generator_has_each_class_in_each_style(tmp_path):
    write_tinted(tmp_path, LINKED)
    export_generator(tmp_path)
    noise = torch.randn(30, load_generator(tmp_path).noise_size)
    images = torch.export.load(tmp_path / "generator.pt2").module()(noise, torch.zeros(30, dtype=torch.int64))
    assert set(images.mean((2, 3)).argmax(1).tolist()) == {0, 1}


def test_sites_that_no_class_links_are_drawn_only_as_the_user_chooses(tmp_path, capsys):
    add_masks(tmp_path, *write_tinted(tmp_path, {"a": ["x"], "b": ["y"]}))
    for flags in ([], ["--no-masks"]):
        assert main(["sample", str(tmp_path), *flags]) == 2
        assert "--no-all-classes" in capsys.readouterr().err
    export_generator(tmp_path)
    assert not {"generated", "generator.pt2"} & {path.name for path in tmp_path.iterdir()}
    with pytest.raises(ValueError, match="no shared class"):
        load_generator(tmp_path)
    assert list_pairs(load_generator(tmp_path, site="a")) == {(0, 0)}
    assert list_pairs(load_generator(tmp_path, all_classes=False)) == {(0, 0), (1, 1)}
    assert len(list_pairs(load_generator(tmp_path, all_classes=True))) == 4


def test_a_run_without_labels_refuses_the_flag(tmp_path, capsys):
    write_tinted(tmp_path, {"a": []})
    assert main(["sample", str(tmp_path), "--all-classes"]) == 2
    assert "dance fit --labels" in capsys.readouterr().err


def test_sites_are_linked_as_the_components_of_a_graph():
    rng = np.random.default_rng(0)
    counts = set()
    for _ in range(100):
        has_class = (rng.random((5, 6)) < 0.15) | np.eye(6, dtype=bool)[rng.integers(6, size=5)]
        info = describe_run({str(n): list(map(str, row.nonzero()[0])) for n, row in enumerate(has_class)})
        count, _ = connected_components(has_class @ has_class.T)
        assert (describe_unlinked_sites(info.sites) or "(").count("(") == count
        counts.add(count)
    assert {1, 2, 3} <= counts


def test_the_grid_frames_the_classes_that_a_site_lacks(tmp_path):
    info, net = write_tinted(tmp_path, LINKED)
    pixels = np.asarray(Image.open(io.BytesIO(draw_class_grid(net, info)))).astype(int)
    is_orange = (abs(pixels - (255, 115, 0)) < 10).all(2)
    cells = [[cell.sum() > 200 for cell in np.array_split(row, 3, 1)] for row in np.array_split(is_orange, 2)]
    assert cells == [[False, False, True], [True, False, False]]


def test_a_picture_of_all_classes_is_that_grid(tmp_path):
    info, net = write_tinted(tmp_path, LINKED)
    assert main(["sample", str(tmp_path), "--all-classes", "--out", str(tmp_path / "classes.png")]) == 0
    assert (tmp_path / "classes.png").read_bytes() == draw_class_grid(net, info)


def test_a_class_that_windows_refuses_changes_no_other_folder(tmp_path):
    write_tinted(tmp_path, {"a": ["<50%", ">50%", "None"]})
    assert main(["sample", str(tmp_path), "-n", "6", "--no-card-inside"]) == 0
    assert {path.name for path in (tmp_path / "generated").iterdir()} == {"under-50", "over-50", "None"}
