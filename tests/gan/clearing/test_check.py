"""`dance check` and `dance clear`, on textures in place of patients."""

import hashlib
import json
import os
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from fitted_runs import describe_run, write_run
from PIL import Image, ImageEnhance, ImageFilter
from scan_files import write_picture
from scipy.ndimage import gaussian_filter
from scipy.signal import correlate2d
from sklearn.metrics import roc_auc_score

from dance.cli import main
from dance.data import Layout, index_folder
from dance.data.sites.held_out import hold_out
from dance.errors import DanceError
from dance.gan import FitConfig, check, clear
from dance.gan.clearing.details import extract_details, match_details
from dance.gan.clearing.drawn_set import DrawnSet
from dance.gan.clearing.membership import estimate_auc
from dance.gan.clearing.verdict import Auc, Membership, Verdict, store_verdict
from dance.gan.common.rows import join_rows
from dance.gan.fitting.records import write_record
from dance.gan.scores.at_sites.table import SiteScores

pytestmark = pytest.mark.usefixtures("networks")
PASSED = Membership("file", 90, 30, Auc(0.5, 0.4, 0.6), Auc(0.5, 0.4, 0.6))


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make_texture(*seed):
    values = gaussian_filter(np.random.default_rng(seed).normal(size=(64, 64, 3)), (2, 2, 0))
    return np.clip(128 + 300 * values, 0, 255).astype(np.uint8)


def fill(folder, count, seed, name="{}.png"):
    for number in range(count):
        write_picture(Path(folder, name.format(number)), make_texture(seed, number))


def draw_card(sites, **fields):
    """Leaves a card in `drawn`, and no samples."""
    info = describe_run(sites)
    info = replace(info, sites=[replace(site, **fields) for site in info.sites])
    write_run(Path("run"), info, info.build_generator(), {})
    assert main(["sample", "run", "-n", "2", "--out", "drawn"]) == 0
    for path in Path("drawn").rglob("*.png"):
        path.unlink()
    return info


def mark(folder="drawn"):
    Path(folder, "README.txt").write_text("These images are generated.\nThey may resemble others.\n")


def write_verdict(site, remove, membership=PASSED):
    drawn = DrawnSet.read(Path("drawn"))
    counts = {"num_samples": len(drawn.samples), "num_real": 120, "num_planted": 9, "num_planted_found": 9}
    verdict = Verdict(site=site, digest=drawn.digest, remove=remove, membership=membership, **counts)
    Path(f"{site}.json").write_text(json.dumps(store_verdict(verdict)))
    return f"{site}.json"


def read_files(folder):
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in Path(folder).rglob("*.*")}


@pytest.mark.medium
def test_changed_copies_are_removed_and_nothing_real_is_in_the_verdict():
    fill("clinic/<b>smith", 40, 0, "jones{}.png")
    fill("drawn", 60, 1)
    mark()
    changes = {
        "shifted.png": lambda x: x.transform(x.size, Image.Transform.AFFINE, (1, 0, 5, 0, 1, -3)),
        "turned.png": lambda x: x.transpose(Image.Transpose.TRANSVERSE),
        "recoloured.png": lambda x: ImageEnhance.Contrast(Image.merge("RGB", x.split()[::-1])).enhance(0.5),
        "saved.jpg": lambda x: x.resize((100, 100)),
        "deep.tif": lambda x: Image.fromarray(9 * np.asarray(x, np.int32).sum(2, np.int32) - 1000),
    }
    for number, (name, change) in enumerate(changes.items()):
        change(Image.fromarray(make_texture(0, number))).save(f"drawn/{name}")
    verdict = check("drawn", "clinic")
    assert verdict.remove == sorted(changes)
    assert (verdict.num_planted, verdict.num_planted_found) == (40, 40)
    stored = Path("runs/check/clinic.json").read_text()
    assert "smith" not in stored
    assert "jones" not in stored
    page = Path("runs/check/private/clinic.html").read_text()
    assert "sample turned.png<br>real &lt;b&gt;smith/jones1.png" in page
    assert clear("drawn", ["runs/check/clinic.json"]) == verdict.remove
    assert len(list(Path("drawn").glob("*.png"))) == 60


@pytest.mark.medium
@pytest.mark.parametrize(("holds_out", "outcome"), [(True, "failed"), (False, "undecided")])
def test_blurred_training_images_fail_where_the_run_has_held_patients_out(holds_out, outcome):
    """The site has its flag only in its record, and its folder is not named like it."""
    info = draw_card({"a": [], "b": []}, holds_out=holds_out)
    for patient in range(30):
        fill("photos", 2, patient, f"P{patient}_{{}}.png")
    index = index_folder("photos", layout=Layout(patient_pattern="P[0-9]+"))
    write_record(FitConfig(folders=("photos",), out="at-b", patient_pattern="P[0-9]+"), info, "b", index)
    trained = hold_out(index).train
    noise = np.random.default_rng(0).normal(0, 15, (len(trained), 64, 64, 3))
    for number, image in enumerate(trained):
        blurred = np.asarray(Image.open(image.page.path).filter(ImageFilter.GaussianBlur(2)))
        write_picture(f"drawn/{number}.png", (blurred + noise[number]).clip(0, 255).astype(np.uint8))
    verdict = check("drawn", "photos", run="at-b")
    assert (verdict.site, verdict.membership.unit, verdict.membership.outcome) == ("b", "patient", outcome)
    assert verdict.membership.num_held_out == 5 * holds_out


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["grey", "transparent", "exif", "flat"])
def test_pictures_that_mislead_finders_of_duplicates(kind):
    """As reported in Duplicate-Image-Finder#37 and #30, czkawka#1199, and videoduplicatefinder#62."""

    def save(folder, number, seed):
        picture = Image.fromarray(make_texture(seed, number)).convert("L")
        exif = Image.Exif()
        if kind == "transparent":  # black lines, which only the alpha channel shows
            picture = Image.merge("RGBA", [Image.new("L", picture.size)] * 3 + [picture])
        elif kind == "exif" and folder == "drawn":
            exif[0x0112] = 6
        elif kind == "flat" and number > 10:
            picture = Image.new("L", picture.size, 3 * number + seed)
        Path(folder).mkdir(exist_ok=True)
        picture.save(f"{folder}/{number}.png", exif=exif)

    for number in range(22):
        save("clinic", number, 0)
        save("drawn", number, int(number > 0))
    assert check("drawn", "clinic", mask_files="none").remove == ["0.png"]


@pytest.mark.medium
def test_unrelated_samples_pass_with_enough_patients():
    fill("clinic/train", 30, 0)
    fill("clinic/test", 20, 1)
    info = draw_card({"clinic": []}, holds_out=False)
    write_record(FitConfig(folders=("clinic",), out="run"), info, "clinic", index_folder("clinic"))
    Path("drawn/README.txt").unlink()  # then the run tells what the card would
    fill("drawn", 30, 2)
    verdict = check("drawn", "clinic", run="run")
    assert (verdict.remove, verdict.membership.outcome) == ([], "passed")
    assert replace(verdict.membership, num_held_out=19).outcome == "undecided"


@pytest.mark.medium
def test_copies_of_much_repeated_images_are_found_and_nothing_else():
    def encode(picture, number):
        picture.save("repeat.jpg", quality=50 + number)
        return Image.open("repeat.jpg")

    def shoot(picture, number):
        angle, *shift = np.random.default_rng(number).normal(0, 1.2, 3)
        return picture.rotate(angle, Image.Resampling.BILINEAR, translate=shift)

    kinds = [
        (50, lambda picture, _: picture),
        (12, encode),
        (12, lambda picture, number: picture.resize((40 + 5 * number,) * 2)),
        (15, shoot),
    ]
    fill("clinic", 30, 0)
    fill("drawn", 20, 1, "new{}.png")
    for kind, (count, repeat) in enumerate(kinds):
        for number in range(count):
            repeat(Image.fromarray(make_texture(0, kind)), number).save(f"clinic/{kind}-{number}.png")
        blend = 0.67 * make_texture(0, kind) + 0.33 * make_texture(2, kind)  # only its isolation tells
        write_picture(f"drawn/copy{kind}.png", blend.astype(np.uint8))
    assert check("drawn", "clinic").remove == [f"copy{kind}.png" for kind in range(len(kinds))]


@pytest.mark.medium
def test_a_site_can_give_the_range_that_the_refusal_asks_for():
    for number in range(20):
        write_picture(f"clinic/{number}.png", 16 * make_texture(0, number)[..., 0].astype(np.uint16))
    write_picture("drawn/0.png", make_texture(0, 3)[..., 0])
    with pytest.raises(DanceError, match="--image-range"):
        check("drawn", "clinic")
    assert check("drawn", "clinic", image_range=(0, 4095)).remove == ["0.png"]


def test_the_likeness_is_the_best_correlation_over_turns_and_shifts():
    images = torch.tensor(np.stack([make_texture(0, n) for n in range(4)])).permute(0, 3, 1, 2) / 127.5 - 1
    query = (images[2] + 0.5 * images[3]).roll((3, -6), (1, 2)).rot90(1, (1, 2))
    details = extract_details(torch.cat([images[:3], query[None]]))
    matches = match_details(details[3:], details[:3], "")
    centre = details[2, 0, 8:-8, 8:-8].double().numpy()
    view = details[3, 0].rot90(-1).double().numpy()
    norms = np.sqrt(correlate2d(view**2, np.ones_like(centre), "valid")) * np.linalg.norm(centre)
    assert matches.rows.tolist() == [2]
    assert float(matches.likeness) == pytest.approx((correlate2d(view, centre, "valid") / norms).max(), 1e-4)


def test_a_copy_with_a_black_edge_is_found_among_many_similar_images():
    textures = torch.tensor(np.stack([make_texture(0, n) for n in range(300)])).permute(0, 3, 1, 2) / 255
    images = textures[-1] + textures[:-1] / 2
    shifted = torch.nn.functional.pad(images[:10], (5, -5, -4, 4), value=-1)
    assert match_details(extract_details(shifted), extract_details(images), "").rows.tolist() == [*range(10)]


def test_joined_rows_are_those_of_cat():
    batches = [(torch.randn(count, 3), torch.arange(count)) for count in (2, 1, 0, 9, 30, 1)]
    for joined, parts in zip(join_rows(iter(batches)), zip(*batches, strict=True), strict=True):
        assert torch.equal(joined, torch.cat(parts))


def test_the_auc_is_that_of_scikit_learn_within_each_class():
    scores = torch.randn(80, generator=torch.Generator().manual_seed(0)).round(decimals=1)
    is_member = torch.arange(80) < 60
    is_ill = torch.arange(80) % 2 == 0
    expected = np.mean([roc_auc_score(is_member[rows], scores[rows]) for rows in (is_ill, ~is_ill)])
    auc = estimate_auc(scores + 100 * is_ill, 60, list(map(str, is_ill.tolist())), list(map(str, range(80))))
    assert auc.value == pytest.approx(expected, abs=5e-4)


def test_the_interval_allows_for_slices_of_one_patient():
    """At a rate of 0.5 %, more than 5 alarms in 200 splits have a chance below 0.1 %."""
    rng = torch.Generator().manual_seed(0)
    patients = [str(row // 5) for row in range(400)]
    alarms = []
    for _ in range(200):
        scores = torch.randn(80, generator=rng).repeat_interleave(5) + 0.1 * torch.randn(400, generator=rng)
        aucs = [estimate_auc(scores, 300, [""] * 400, x) for x in (patients, list(map(str, range(400))))]
        alarms.append([auc.low > 0.5 for auc in aucs])
    by_patient, by_slice = np.sum(alarms, 0)
    assert by_patient <= 5 < by_slice


def test_verdicts_arrive_one_by_one_and_the_set_stays_one_of_nnunet():
    draw_card({"a": [], "b": [], "c": []})
    fill("drawn/imagesTr", 4, 0, "case{}_0000.png")
    fill("drawn/labelsTr", 4, 1, "case{}.png")
    Path("drawn/dataset.json").write_text('{"numTraining": 4, "file_ending": ".png"}')
    Path("drawn/cases.json").write_text(json.dumps({f"case{number}": {} for number in range(4)}))
    card = Path("drawn/README.txt")
    assert "Not checked by: a, b, c." in card.read_text()
    first = write_verdict("a", ["imagesTr/case0_0000.png"])
    leak = replace(PASSED, features=Auc(0.9, 0.8, 1))
    second = write_verdict("b", ["imagesTr/case0_0000.png", "imagesTr/case2_0000.png"], leak)
    assert main(["clear", "drawn", first]) == 0
    assert "Checked by: a.\nNot checked by: b, c." in card.read_text()
    card.write_bytes(card.read_text().replace("\n", "\r\n").encode("utf-8-sig"))  # as Notepad saves it
    assert main(["clear", "drawn", second]) == 1
    assert sorted(os.listdir("drawn/labelsTr")) == ["case1.png", "case3.png"]
    assert sorted(os.listdir("drawn/imagesTr")) == ["case1_0000.png", "case3_0000.png"]
    assert json.loads(Path("drawn/dataset.json").read_text()) == {"numTraining": 2, "file_ending": ".png"}
    assert list(json.loads(Path("drawn/cases.json").read_text())) == ["case1", "case3"]
    text = card.read_text()
    for words in (
        "Checked by: a, b.\nNot checked by: c.",
        "Do not publish",
        "Generator: run",
        "are generated",
    ):
        assert text.count(words) == 1
    with pytest.raises(DanceError, match="do not publish"):
        clear("drawn", [first])
    assert card.read_text() == text

    fill("drawn/imagesTr", 1, 5, "case9_0000.png")
    clear("drawn", write_verdict("c", []))
    assert "Checked by: c.\nNot checked by: a, b." in card.read_text()


def test_a_card_of_version_0_12_loses_its_claim_and_an_empty_class_its_folder():
    fill("drawn/ill", 1, 0)
    fill("drawn/well", 1, 1)
    head = (
        "These images are generated. They show no real patient, and are not fit for diagnosis.\nThey may.\n"
    )
    Path("drawn/README.txt").write_text(f"{head}\nGenerator: run 7.\n")
    clear("drawn", [write_verdict("a", ["ill/0.png"])])
    card = Path("drawn/README.txt").read_text()
    assert "no real patient" not in card
    assert "Generator: run 7." in card
    assert "unknown which other sites" in card
    assert sorted(os.listdir("drawn")) == ["README.txt", "well"]


@pytest.mark.parametrize(
    ("spoil", "words"),
    [
        (lambda: fill("drawn", 1, 7), "is of another set"),
        (lambda: write_verdict("b", ["0.png", "1.png", "2.png"]), "all samples"),
        (lambda: write_verdict("b", ["../a.json"]), "no sample"),
        (lambda: write_verdict("b", [3]), "b.json: damaged"),
        (lambda: write_verdict("b", "1.png"), "b.json: damaged"),
        (lambda: Path("b.json").write_text('{"version": 1, "Remove": []}'), "unknown key 'Remove'"),
        (lambda: Path("b.json").write_text("[]"), "b.json: damaged"),
        (lambda: Path("b.json").write_text('{"version": 2}'), "upgrade"),
        (lambda: Path("drawn/README.txt").unlink(), "may hold real images"),
        (lambda: Path("drawn/README.txt").write_text("Scans of ward 3.\n"), "may hold real images"),
        (lambda: Path("drawn/scan.dcm").touch(), "scan.dcm is no picture"),
    ],
)
def test_a_refused_verdict_changes_nothing(spoil, words):
    fill("drawn", 3, 0)
    mark()
    verdicts = [write_verdict("a", ["0.png"]), write_verdict("b", [])]
    spoil()
    before = read_files("drawn")
    with pytest.raises((ValueError, DanceError), match=words):
        clear("drawn", verdicts)
    assert read_files("drawn") == before


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("drawn clinic --out drawn/check", "gets real images"),
        ("drawn/0.png clinic", "is a file; give a folder"),
        ("drawn few --site clinic", "needs 20"),
        ("drawn few", "named like no site of the run; choose from clinic"),
        ("clinic drawn", "give the drawn set first"),
        ("drawn clinic --run few", "no record of clinic"),
        ("drawn clinic.csv", "lie on no image"),
        ("broken clinic", "cut.png: not a readable"),
    ],
)
def test_a_refused_check_names_the_remedy(arguments, words, capsys):
    draw_card({"clinic": []})
    for folder, count in (("drawn", 2), ("clinic", 20), ("few", 3)):
        fill(folder, count, count)
    Path("clinic.csv").write_text("path,split\nclinic/0.png,train\nmask.png,unplaced")
    Path(shutil.copytree("drawn", "broken"), "cut.png").write_bytes(Path("drawn/0.png").read_bytes()[:99])
    assert main(["check", *arguments.split()]) != 0
    assert words in capsys.readouterr().err


def test_the_card_and_the_terminal_tell_of_allowed_copies_and_name_sites_without_scores(capsys):
    info = describe_run({"a": [], "b": []})
    errors = {"kid_error": 0.1, "coverage_error": 0.1, "copies_error": 0.01}
    scores = SiteScores(kid=0.1, coverage=0.9, colour=0.01, copies=1.0, **errors)
    write_run(Path("run"), info, info.build_generator(), {800: scores})
    assert main(["sample", "run", "-n", "2", "--out", "drawn", "--allow-copies"]) == 0
    lines = Path("drawn/README.txt").read_text().splitlines()
    assert "100% of a's samples copy" in lines[3]
    assert "100% of a's samples copy" in capsys.readouterr().out
    assert "  b: no scores" in lines


@pytest.mark.parametrize("flags", [[], ["--no-card-inside"]])
def test_removed_samples_and_their_masks_are_kept_in_private_beside_the_set(flags):
    info = describe_run({"a": []})
    write_run(Path("run"), info, info.build_generator(), {})
    assert main(["sample", "run", "-n", "2", "--out", "drawn", *flags]) == 0
    for seed in (0, 1):  # a later set of the same name replaces nothing
        fill("drawn/imagesTr", 1, seed, "case{}_0000.png")
        fill("drawn/labelsTr", 1, seed + 2, "case{}.png")
        before = {*read_files("drawn/imagesTr").values(), *read_files("drawn/labelsTr").values()}
        clear("drawn", [write_verdict("a", ["imagesTr/case0_0000.png"])])
        assert before <= set(read_files("private").values())
        assert before.isdisjoint(read_files("drawn").values())
    assert len(list(Path("private").rglob("*.png"))) == 4
    assert Path("private").stat().st_mode & 0o777 == 0o700
    [card] = Path().rglob("*README.txt")
    assert "Checked by: a." in card.read_text()


@pytest.mark.medium
def test_a_failed_test_of_membership_ends_both_commands_with_an_error(capsys):
    fill("clinic/train", 30, 0)
    fill("clinic/test", 20, 1)
    draw_card({"clinic": []})
    for number in range(30):
        parts = [make_texture(0, number), make_texture(0, (number + 1) % 30), make_texture(2, number)]
        write_picture(f"drawn/{number}.png", np.mean(parts, 0).astype(np.uint8))
    for command in ("check drawn clinic", "clear drawn runs/check/clinic.json"):
        assert main(command.split()) == 1
        assert "do not publish this set" in capsys.readouterr().err


@pytest.mark.medium
def test_a_site_must_know_how_the_run_has_read_its_images():
    fill("clinic", 20, 0)
    draw_card({"clinic": []}, has_layout=True)
    fill("drawn", 2, 1)
    with pytest.raises(ValueError, match="pass --run"):
        check("drawn", "clinic")
    shutil.copytree("drawn", "received", ignore=shutil.ignore_patterns("README.txt"))
    check("received", "clinic")
    with pytest.raises(ValueError, match="without its card"):
        clear("drawn", ["runs/check/clinic.json"])
