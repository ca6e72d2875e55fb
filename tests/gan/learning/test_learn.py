"""`dance learn`, on generators that a regression has taught three shapes in two looks."""

import csv
import json
import os
import re
import shutil
import subprocess
import sys
import textwrap
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import simulated_gpu
import torch
from fitted_runs import describe_run, write_run
from PIL import Image
from processes import HANGS_S
from scan_files import write_nifti, write_picture
from sklearn.metrics import recall_score
from stops import in_process, try_all_stops

from dance.cli import main
from dance.data import Layout, index_folder
from dance.errors import DanceError
from dance.gan import MixedBatches, learn
from dance.gan.learning.colours import Colours
from dance.gan.learning.config import LearnConfig
from dance.gan.learning.distortions import distort
from dance.gan.learning.model import About
from dance.gan.learning.own_images import index_new_images
from dance.gan.learning.predicting import write_predictions
from dance.gan.styled import Muon
from dance.gan.styled.generator import encode_conditions, exaggerate_classes
from dance.gan.styled.pairs import Pairs
from dance.gan.styled.runs import draw_for_site, load_network, read_info
from dance.gan.styled.students import Student, Symmetry

pytestmark = pytest.mark.medium
CLASSES = ["=bar", "disc", "ring"]
SITES = {"a": ["disc", "ring"], "b": ["=bar", "disc"]}
LOOKS = {"a": (30, 150), "b": (140, 60)}  # background and contrast


def draw_mask(name, centre=(0.5, 0.5)):
    rows, columns = (np.indices((32, 32)) + 0.5) / 32 - np.reshape(centre, (2, 1, 1))
    radii = np.hypot(rows, columns)
    return {"=bar": abs(rows) < 0.1, "disc": radii < 0.3, "ring": (radii < 0.3) & (radii > 0.18)}[name]


def draw_image(site, name, number):
    rng = np.random.default_rng([number, CLASSES.index(name)])
    mask = draw_mask(name, rng.uniform(0.46, 0.54, 2))
    background, contrast = LOOKS[site]
    return (background + contrast * mask + rng.integers(6, size=mask.shape)).astype(np.uint8), mask


def to_tensor(images):
    return torch.tensor(np.array(images))[:, None] / 127.5 - 1


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("learn")
    info = describe_run(SITES, channels=1)
    torch.manual_seed(0)
    net = info.build_generator()
    optimizer = Muon(net.parameters(), 5e-3)
    sites, labels = torch.cartesian_prod(torch.arange(2), torch.arange(3)).T
    wanted = to_tensor([draw_image(site, name, 0)[0] for site in SITES for name in CLASSES])
    for _ in range(100):
        optimizer.zero_grad()
        (net(torch.randn(6, 64), sites, labels) - wanted).square().mean().backward()
        optimizer.step()
    write_run(root / "run", info, net, {})
    for name in CLASSES:
        for number in range(20):
            image, mask = draw_image("a", name, number)
            if name in SITES["a"]:
                write_picture(root / "a" / name / f"{number}.png", image)
                write_picture(root / "outlined" / name / f"{name}{number}.png", image)
                write_picture(root / "outlined" / name / f"{name}{number}_mask.png", mask)
                write_picture(root / "tested" / "train" / name / f"{number}.png", image)
            write_picture(
                root / "tested" / "test" / name / f"{number}.png", draw_image("a", name, 99 - number)[0]
            )
    return root


@pytest.fixture(autouse=True)
def _few_samples(monkeypatch, tmp_path):
    monkeypatch.setattr("dance.gan.learning.recipe._SAMPLES", 200)
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def mask_run(root):
    """The masks are the bright pixels."""
    info = read_info(root / "run")
    net, step = load_network(root / "run", info)
    write_run(root / "mask_run", info, net, {})
    masks = {}
    for number, (background, contrast) in enumerate(LOOKS.values()):
        [(images, _)] = draw_for_site(net, info, number, 100)
        masks[number] = (images[:, 0] > (background + contrast / 2) / 127.5 - 1).byte()
    segmenter = Student(1, 2, segments=True)
    Pairs(info, step, net, masks, segmenter, Symmetry()).save(root / "mask_run")
    return root / "mask_run"


def test_a_site_learns_the_class_that_it_lacks_and_the_file_needs_only_torch(root, capsys):
    learned = learn(root / "run", root / "tested", site="a", steps=120, mirror=True)
    images = to_tensor([draw_image("a", name, 99 - number)[0] for name in CLASSES for number in range(20)])
    torch.save(images, "images.pt")
    code = (
        "import sys, torch; sys.modules['dance'] = None; images = torch.load('images.pt')\n"
        "model = torch.export.load('model.pt2').module()\n"
        "assert model(images[:1]).shape == model(torch.zeros(1, 1, 50, 70)).shape == (1, 3)\n"
        "print(model(images).argmax(1).tolist())"
    )
    predictions = json.loads(subprocess.check_output([sys.executable, "-c", code], timeout=HANGS_S))
    recalls = recall_score(np.arange(60) // 20, predictions, average=None)
    assert [row.class_name for row in learned.scores] == list(learned.class_names) == CLASSES
    assert [row.with_samples for row in learned.scores] == pytest.approx(recalls)
    assert min(recalls) >= 0.9
    assert learned.scores[0].without_samples == 0
    printed = capsys.readouterr().out
    assert re.search(r"=bar +\d+% +0% +20", printed)
    assert "misses most" not in printed


def test_a_segmenter_is_refused_while_a_mask_lies_on_no_image(root, mask_run):
    shutil.copytree(root / "outlined", "outlined")
    write_picture("outlined/disc/disc3_mask.png", draw_mask("disc")[:9])
    with pytest.raises(ValueError, match=r"lie on no image, such as in disc/disc3_mask\.png"):
        learn(mask_run, "outlined", site="a")


def test_it_warns_of_the_classes_that_the_network_misses(root, capsys):
    folder = shutil.copytree(root / "tested", "mislabelled")
    shutil.rmtree("mislabelled/test/=bar")
    shutil.copytree("mislabelled/test/disc", "mislabelled/test/=bar")
    learn(root / "run", folder, site="a", steps=120, compare=False)
    assert "warning: the network misses most of =bar;" in capsys.readouterr().out


def test_it_names_untested_classes_and_predicts_with_a_file_that_exists(root, capsys):
    command = ["learn", str(root / "run"), str(root / "a"), "--steps", "120"]
    assert main(command) == 0
    assert "not tested, since no held-out image shows them: =bar, disc, ring" in capsys.readouterr().out
    stored = Path("model.pt2").read_bytes()
    assert main(command) == 2
    for name in CLASSES:
        write_picture(Path("new", f"{name}.png"), draw_image("a", name, 50)[0])
    assert main([*command, "--predict", "new"]) == 0
    assert Path("model.pt2").read_bytes() == stored
    with open("model_new.csv", encoding="utf-8-sig", newline="") as file:
        heading, *rows = csv.reader(file)
    assert heading == ["file", "slice", "predicted class", "'=bar", "disc", "ring"]
    assert [row[:3] for row in rows] == [[f"{name}.png", "0", name] for name in heading[3:]]
    assert sum(map(float, rows[0][3:])) == pytest.approx(1, abs=2e-4)
    assert main([*command, "--predict", "new"]) == 2
    assert main([*command, "--predict", str(root / "a"), "--site", "b"]) == 2
    assert "of another run, site or task" in capsys.readouterr().err


def test_half_of_a_batch_is_real_and_has_only_the_sites_classes(root):
    torch.manual_seed(0)
    batches = iter(MixedBatches(root / "run", root / "a"))
    images, targets, offsets = map(torch.stack, zip(*(next(batches) for _ in range(40)), strict=True))
    assert not offsets[:, :16].any()
    assert set(targets[:, :16].flatten().tolist()) == {0, 1, 2}
    assert set(targets[:, 16:].flatten().tolist()) == {1, 2}
    assert (offsets[:, 16:].softmax(2)[..., 0] == 0).all()
    for part in (images[:, :16], images[:, 16:]):  # unstandardized, the two looks have -0.5 and 0.2
        assert float(part.mean((2, 3, 4)).std()) < 0.25
        assert float(part.mean()) == pytest.approx(0, abs=0.06)


def test_exaggerated_classes_are_those_of_longer_conditions(root, monkeypatch):
    info = read_info(root / "run")
    net, _ = load_network(root / "run", info)
    inputs = torch.randn(3, 64), torch.tensor([0, 1, 1]), torch.arange(3)
    plain, exaggerated = net(*inputs), exaggerate_classes(net, 1.8)(*inputs)
    assert torch.equal(net(*inputs), plain)
    conditions = encode_conditions(*inputs[1:], 2, 3)
    conditions[:, 2:] = 1 + 1.8 * (conditions[:, 2:] - 1)  # their mean is 1
    monkeypatch.setattr("dance.gan.styled.generator.encode_conditions", lambda *_: conditions)
    torch.testing.assert_close(exaggerated, net(*inputs), atol=1e-4, rtol=0)
    assert (exaggerated - plain).abs().max() > 0.1


@pytest.mark.parametrize("allows", [False, True])
def test_images_are_turned_and_made_grey_only_where_that_is_allowed(allows):
    torch.manual_seed(0)
    images = torch.zeros(60, 3, 16, 16)
    images[:, 0, :8] = 1
    distorted = distort(images, turns=allows, changes_stain=allows)
    assert (distorted[:, 0, :4].mean((1, 2)) < distorted[:, 0, -4:].mean((1, 2))).any() == allows
    assert distorted[:, 1].any() == allows


def test_without_the_comparison_only_one_network_is_trained(root):
    learned = learn(root / "run", root / "tested", site="a", steps=2, compare=False)
    assert [row.without_samples for row in learned.scores] == [None] * 3


def test_standardized_colours_have_no_mean_and_no_correlation():
    torch.manual_seed(0)
    images = torch.einsum("ij,njhw->nihw", torch.eye(3) + torch.rand(3, 3), torch.randn(20, 3, 16, 16)) + 0.3
    pixels = Colours.standardize(images)(images).transpose(0, 1).flatten(1).numpy()
    assert pixels.mean(1) == pytest.approx(0, abs=1e-5)
    assert np.cov(pixels) == pytest.approx(0.4**2 * np.eye(3), abs=1e-3)
    assert Colours.standardize(torch.ones(2, 1, 8, 8))(images[:, :1]).isfinite().all()


def test_hounsfield_units_are_kept(root):
    info = describe_run({"ward": ["disc", "ring"]}, channels=1, value_range=[0.0, 200.0], unit="HU")
    write_run(Path("ct"), info, info.build_generator(), {})
    for name, value in (("disc", 50), ("ring", 150)):
        volume = np.full((32, 32, 4), value, np.int16)
        volume[:8] = -1000
        write_nifti(Path("ward", name, "scan.nii"), volume)
    images, targets, _ = next(iter(MixedBatches("ct", "ward", modality="CT")))
    assert images[16:].amax((1, 2, 3)).tolist() == pytest.approx((targets[16:] - 0.5).tolist(), abs=0.01)
    with pytest.raises(ValueError, match="has no unit, but ward has HU"):
        MixedBatches("ct", root / "a")


def test_a_site_without_masks_predicts_at_the_side_of_its_training(root, mask_run, monkeypatch):
    monkeypatch.setattr("dance.gan.styled.students._MAX_SIDES", {False: 16, True: 32})
    monkeypatch.setattr("dance.gan.learning.command.save_model", lambda _, __, path: path.touch())
    sides = set()
    forward = Student.forward

    def record_side(student, images):
        sides.add(images.shape[-1])
        return forward(student, images)

    monkeypatch.setattr(Student, "forward", record_side)
    learn(mask_run, root / "a", site="a", steps=1).network(torch.zeros(1, 1, 32, 32))
    assert sides == {32}


@pytest.mark.parametrize(("pad", "folder"), [(False, "outlined"), (True, "outlined"), (False, "a")])
def test_a_segmenter_draws_masks_that_fit_the_new_pictures(root, mask_run, capsys, pad, folder):
    """The folder `a` has no masks, and learns from samples alone."""
    run = Path("run")
    run.mkdir()
    for name in ("generator.safetensors", "pairs.safetensors"):
        (run / name).symlink_to(mask_run / name)
    (run / "fit.json").write_text(replace(read_info(mask_run), pad=pad).to_json())
    image, mask = (np.kron(x, np.ones((2, 2), np.uint8)) for x in draw_image("a", "disc", 50))
    margins = ((0, 0), (6, 6))
    write_picture(Path("new", "one", "wide.png"), np.pad(image, margins, "edge"))
    learned = learn(run, root / folder, site="a", steps=80, predict="new")
    assert learned.class_names == ["background", "mask_1"]
    assert ("has no masks" in capsys.readouterr().out) == (folder == "a")
    predicted = np.asarray(Image.open("model_new_masks/one/wide.png"))
    truth = np.pad(mask, margins)
    assert 2 * (predicted & truth).sum() / (predicted.sum() + truth.sum()) > 0.85
    assert torch.export.load("model.pt2").module()(torch.zeros(1, 1, 45, 32)).shape == (1, 2, 45, 32)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("a a", "--share-generator"),
        ("run tested", "--site: tested is named like no site of the run; choose from a, b"),
        ("run a --site c", "choose from a, b"),
        ("run a --out model.pth", "model.pt2"),
        ("run a --steps 0", "--steps: expected 1"),
        ("run a --predict missing", "does not exist"),
        ("run a --device gpu", "choose from"),
        ("run odd --site a", "has the classes cube, but the run has only"),
        ("plain a", "neither two classes nor masks"),
    ],
)
def test_mistakes_are_named_before_the_training(root, capsys, arguments, words):
    for name in ("run", "a", "tested"):
        Path(name).symlink_to(root / name)
    for name in ("Disc", "cube"):
        write_picture(Path("odd", name, "0.png"), draw_image("a", "disc", 0)[0])
    info = describe_run({"a": []})
    write_run(Path("plain"), info, info.build_generator(), {})
    assert main(["learn", *arguments.split()]) in (1, 2)
    assert words in capsys.readouterr().err
    assert not Path("model.pt2").exists()


@pytest.mark.parametrize("call", [1, 2])
def test_ctrl_c_in_either_training_leaves_no_file(root, monkeypatch, call):
    calls = []

    def interrupt(*_):
        calls.append(1)
        if len(calls) == call:
            raise KeyboardInterrupt
        return ()

    monkeypatch.setattr("dance.gan.learning.command.step_on_batches", interrupt)
    assert main(["learn", str(root / "run"), str(root / "tested"), "--site", "a"]) == 130
    assert os.listdir() == []


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("flags", [[], ["--no-masks"]])
def test_each_stop_of_a_prediction(root, mask_run, flags):
    command = ["learn", str(mask_run), str(root / "outlined"), "--site", "a", "--steps", "1", *flags]
    assert main(command) == 0
    for name in CLASSES[:2]:
        write_picture(f"new/{name}.png", draw_image("a", name, 50)[0])
    assert (
        in_process(try_all_stops, partial(main, [*command, "--predict", "new"]), ["full disk", "SIGKILL"])
        == 0
    )


def write_scenes(folder, convert, count=2):
    for name in SITES["a"]:
        for number in range(count):
            write_picture(f"{folder}/{name}/{number}.tif", convert(draw_image("a", name, number)[0] / 255))


def to_bits(bits):
    return lambda values: (values * (2**bits - 1)).astype(np.uint8 if bits == 8 else np.uint16)


def to_floats(black, white):
    return lambda values: (black + values * (white - black)).astype(np.float32)


@pytest.mark.parametrize(
    ("value_range", "own", "new", "words"),
    [
        ([0, 4095], to_bits(12), to_bits(12), None),
        ([0, 4095], to_bits(12), to_bits(8), None),
        ([0, 2000], to_bits(12), to_bits(12), None),  # a window
        ([0, 65535], to_bits(12), to_bits(12), None),  # dim images
        (None, to_bits(8), to_bits(16), None),
        ([0, 4095], to_bits(12), to_bits(16), "brighter"),
        ([0, 4095], to_bits(12), to_bits(13), "brighter"),
        ([0, 65535], to_bits(12), to_bits(16), "brighter"),
        ([0, 65535], to_bits(16), to_bits(14), "darker"),
        ([0, 4095], to_bits(12), to_floats(0, 1), "darker"),
        ([0, 1], to_floats(0, 1), to_floats(-1, 1), "darker"),
        ([0, 1], to_floats(0, 1), to_bits(8), "brighter"),
        (None, to_bits(8), to_bits(12), "--image-range"),
    ],
)
def test_a_new_image_of_another_depth_is_noticed_among_usual_ones(value_range, own, new, words):
    info = describe_run(SITES, channels=1, value_range=value_range)
    write_scenes("a", own)
    write_scenes("new", own)
    write_picture("new/odd.tif", new(draw_image("a", "disc", 50)[0] / 255))
    with pytest.raises((ValueError, DanceError), match=words) if words else nullcontext():
        assert (
            len(index_new_images(LearnConfig(run="run", folder="a"), "new", info, info.sites[0]).train) == 5
        )


def test_the_range_of_new_images_can_be_given(root, capsys):
    info = read_info(root / "run")
    net, _ = load_network(root / "run", info)
    write_run(Path("run"), describe_run(SITES, channels=1, value_range=[0, 4095]), net, {})
    for folder, bits in (("a", 12), ("new", 16), ("far", 16)):
        write_scenes(folder, to_bits(bits))
    assert main(["learn", "run", "far", "--site", "a", "--steps", "1"]) == 2
    assert "outside of the range 0 to 4095" in capsys.readouterr().err
    assert MixedBatches("run", "far", site="a", image_range=(0, 65535)).class_names == CLASSES
    command = ["learn", "run", "a", "--steps", "5", "--predict"]
    assert main([*command, "new"]) == 2
    assert "--image-range" in capsys.readouterr().err
    assert main([*command, "new", "--image-range", "0", "65535"]) == main([*command, "a"]) == 0
    own, new = (
        np.loadtxt(f"model_{x}.csv", delimiter=",", skiprows=1, usecols=(3, 4, 5)) for x in ("a", "new")
    )
    assert new == pytest.approx(own, abs=0.01)


def test_the_recipe_of_the_manual_trains_ones_own_network(root):
    code = "import itertools, torch, dance" + textwrap.dedent(MixedBatches.__doc__.partition("Example::")[2])
    Path("run").symlink_to(root / "run")
    Path("a").symlink_to(root / "a")
    torch.manual_seed(0)
    network = Student(1, 3, segments=False)
    names = {"network": network, "optimizer": Muon(network.parameters(), 1e-3, (0.9, 0.99))}
    exec(code.replace("lab-a", "a").replace("1000", "80"), names)
    assert names["model"](to_tensor([draw_image("a", x, 50)[0] for x in CLASSES])).argmax(1).tolist() == [
        0,
        1,
        2,
    ]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("masks", [False, True])
def test_it_trains_on_the_simulated_gpu(root, mask_run, masks):
    simulated_gpu.require()
    code = (
        f"import sys; sys.path.append('{simulated_gpu.ROOT}/tests/support')\n"
        "import simulated_gpu; simulated_gpu.start(simulated_gpu.build()); import dance.gan\n"
        f"dance.gan.learn('{mask_run}', '{root}/outlined', site='a', steps=3, device='cuda', masks={masks},"
        f" predict='{root}/a')\n"
        "print('GPU', simulated_gpu.host_waits() > 0, simulated_gpu.faults())"
    )
    printed = subprocess.check_output(
        [sys.executable, "-c", code], env=os.environ, text=True, timeout=HANGS_S
    )
    assert "GPU True []" in printed


@pytest.mark.parametrize("shape", [(32, 96), (150, 64), (32, 33)])
def test_a_mask_covers_the_margins_that_the_training_has_cropped(shape):
    image = np.zeros(shape, np.uint8)
    image[:8, :8] = image[-8:, -8:] = 255
    write_picture("new/0.png", image)
    about = About(7, "a", ["background", "bright"], True, [1, 32, 32])

    def threshold(images):
        assert images.shape[1:] == (1, 32, 32)
        return torch.cat([-images, images], 1)

    write_predictions(
        threshold,
        about,
        index_folder("new", layout=Layout(mask_files="none")),
        Path("new"),
        Path("out"),
        pad=False,
    )
    mask = np.asarray(Image.open("out/0.png"))
    assert mask.shape == shape
    assert mask[:7, :7].all()
    assert mask[-7:, -7:].all()
    assert mask.sum() <= 2 * 9 * 9  # resampling moves an edge by less than a pixel


def test_the_mask_of_an_oblong_slice_covers_all_of_it():
    write_nifti("new/v.nii", np.random.default_rng(0).integers(900, size=(128, 64, 1), dtype=np.int16))
    about = About(7, "a", ["background", "bright"], True, [1, 32, 32])
    write_predictions(
        lambda x: torch.cat([-x, x], 1), about, index_folder("new"), Path("new"), Path("out"), pad=False
    )
    assert Image.open("out/v.png").size == (64, 32)


def test_sites_that_no_class_links_teach_only_if_the_user_says_so(root):
    info = describe_run({"a": ["disc", "ring"], "b": ["=bar"]}, channels=1)
    write_run(Path("run"), info, info.build_generator(), {})
    with pytest.raises(ValueError, match="no shared class"):
        MixedBatches("run", root / "a")
    assert MixedBatches("run", root / "a", all_classes=True).class_names == CLASSES


def test_no_image_that_the_generator_has_trained_on_is_scored(root):
    info = read_info(root / "run")
    info = replace(info, sites=[replace(site, holds_out=False) for site in info.sites])
    write_run(Path("run"), info, info.build_generator(), {})
    for name in SITES["a"]:
        for number in range(30):
            write_picture(f"a/{name}/{number}.png", draw_image("a", name, number)[0])
    assert learn("run", "a", steps=1).scores == []
