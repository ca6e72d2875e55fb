"""Commands leave the old files or the new ones, and keep those of users."""

import itertools
import json
import os
import shutil
import signal
import sys
import tempfile
from functools import partial
from pathlib import Path

import pytest
import torch
from fitted_runs import describe_run, write_run
from processes import HANGS_S, forkserver
from scan_files import make_texture, write_picture
from stops import FAULTS, in_process, list_visible, read_tree, try_all_stops

from dance.cli import main
from dance.errors import DanceError
from dance.gan import FitConfig, clear
from dance.gan.clearing.drawn_set import DrawnSet
from dance.gan.clearing.verdict import Membership, Verdict, store_verdict
from dance.gan.fitting.outputs import remove_samples, save_generator
from dance.gan.fitting.preparing import find_earlier_run
from dance.gan.styled.pairs import Pairs
from dance.gan.styled.students import Student, Symmetry

INFO = describe_run({"a": ["x", "dataset.json"], "b": ["x", "dataset.json"]}, channels=1)
HARSH = ("full disk", "SIGKILL")


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    run = tmp_path_factory.mktemp("run")
    net = INFO.build_generator()
    write_run(run, INFO, net, {})
    masks = {0: torch.ones(100, 32, 32, dtype=torch.uint8)}
    Pairs(INFO, 800, net, masks, Student(1, 2, segments=True), Symmetry()).save(run)
    return run


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def dance(words):
    return main(words.split())


def write_verdict(site, remove, digest=None):
    counts = {"num_samples": 4, "num_real": 20, "num_planted": 9, "num_planted_found": 9}
    digest = digest or DrawnSet.read(Path("drawn")).digest
    test = Membership("file", 20, 0, None, None)
    verdict = Verdict(site=site, digest=digest, remove=remove, membership=test, **counts)
    Path(f"{site}.json").write_text(json.dumps(store_verdict(verdict)))
    return digest


def fill_site(folder, count=20):
    for number in range(count):
        write_picture(f"{folder}/{number}.png", make_texture(number))


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "is_one_rename"),
    [
        ("--out sets/drawn", True),
        ("--out drawn --no-masks --no-card-inside", False),
        ("--out empty", False),
        ("--out drawn.npz", True),
        ("--out drawn.png", True),
    ],
)
def test_each_stop_of_sample(run, flags, is_one_rename):
    Path("empty").mkdir()
    num_mixed = in_process(try_all_stops, partial(dance, f"sample {run} -n 2 {flags}"), HARSH)
    assert (num_mixed == 0) == is_one_rename


@pytest.mark.processes
@pytest.mark.parametrize(
    "faults",
    [["SIGKILL"], pytest.param(set(FAULTS) - {"SIGKILL"}, marks=pytest.mark.slow)],
    ids=["kill", "others"],
)
def test_each_stop_of_clear(run, faults):
    assert dance(f"sample {run} -n 3 --out drawn") == 0
    write_verdict("a", DrawnSet.read(Path("drawn")).samples[:2])
    in_process(try_all_stops, partial(dance, "clear drawn a.json"), faults)
    assert (
        len(list(Path("drawn").rglob("*.png")))
        == 2 * json.loads(read_tree()["drawn/dataset.json"])["numTraining"]
        == 2
    )


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.usefixtures("networks")
def test_each_stop_of_check():
    fill_site("a")
    fill_site("drawn", 2)
    write_verdict("a", [], "of an earlier set")
    in_process(try_all_stops, partial(dance, "check drawn a --out ."), ["SIGKILL"])
    assert b"of an earlier set" in read_tree()["private/a.earlier1.json"]


def draw_and_wait(folder, run, site, has_begun, may_go):
    def watch(event, arguments, counts=itertools.count(1)):  # noqa: B008 - it counts over all calls
        if event == "open" and str(arguments[0]).endswith(".png") and next(counts) == 3:
            has_begun.set()
            may_go.wait(HANGS_S)

    os.chdir(folder)
    sys.addaudithook(watch)
    sys.exit(dance(f"sample {run} -n 9 --no-masks --site {site} --out drawn"))


@pytest.mark.processes
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_second_draw_is_refused_unless_the_first_was_killed(run, capsys, is_killed):
    context = forkserver()
    has_begun, may_go = context.Event(), context.Event()
    first = context.Process(target=draw_and_wait, args=(os.getcwd(), run, "a", has_begun, may_go))
    first.start()
    second = f"sample {run} -n 4 --no-masks --site b --out drawn"
    try:
        assert has_begun.wait(HANGS_S)
        assert dance(second) == 1
        assert "drawn is in use" in capsys.readouterr().err
    finally:
        first.kill() if is_killed else may_go.set()
        first.join(HANGS_S)
    assert first.exitcode == (-signal.SIGKILL if is_killed else 0)
    assert Path("drawn").exists() != is_killed
    assert (dance(second) == 0) == is_killed
    assert os.listdir() == ["drawn"]
    assert len(list(Path().rglob("*.png"))) == (4 if is_killed else 9)
    assert f"style of: {'b' if is_killed else 'a'}." in Path("drawn/README.txt").read_text()


@pytest.mark.parametrize("name", [".", "../link"])
def test_an_empty_folder_is_filled_and_cleared_in_place(run, monkeypatch, name):
    Path("drawn").mkdir(0o750)
    Path("link").symlink_to("drawn")
    before = os.stat("drawn")
    with monkeypatch.context() as patch:
        patch.chdir("drawn")
        assert dance(f"sample {run} -n 4 --no-masks --out {name}") == 0
        digest = DrawnSet.read(Path()).digest
    write_verdict("a", ["x/0001.png"], digest)
    monkeypatch.chdir("drawn")
    assert dance(f"clear {name} ../a.json") == 0
    assert os.path.samestat(before, os.stat("../link"))
    assert sorted(os.listdir()) == ["README.txt", "dataset.json", "x"]
    assert Path("../private/drawn-1/x/0001.png").exists()


def test_a_failed_export_leaves_nothing_and_names_its_file(run, monkeypatch, capsys):
    def fail(*_, **__):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("torch.export.export", fail)
    assert dance(f"sample {run} --out exports/g.pt2") == 1
    assert "cannot write exports/g.pt2" in capsys.readouterr().err
    assert os.listdir() == []


def test_a_card_beside_a_set_replaces_no_text_of_the_user(run):
    command = f"sample {run} -n 1 --no-card-inside --out drawn"
    card = Path("drawn.README.txt")
    card.write_text("mine")
    assert dance(command) == 1
    assert read_tree() == {card.name: b"mine"}
    card.unlink()
    assert dance(command) == 0
    card.write_text(edited := card.read_text() + "Licence: none.\n")
    assert dance(command) == 1
    shutil.rmtree("drawn")
    assert dance(command) == 0
    assert Path("private/drawn.README.earlier1.txt").read_text() == edited


def test_lines_that_users_add_anywhere_stay_on_the_card(run):
    assert dance(f"sample {run} -n 4 --no-masks --out drawn") == 0
    card = Path("drawn/README.txt")
    digest = DrawnSet.read(Path("drawn")).digest
    own_lines = []
    for site in "ab":
        lines = card.read_text().splitlines()
        notes = [f"Note\t{number} für {site}" for number in range(len(lines) + 1)]
        card.write_text("\n".join(itertools.chain(*zip(notes, [*lines, ""], strict=True))), "utf-16")
        own_lines += notes
        write_verdict(site, [], digest)
        assert dance(f"clear drawn {site}.json") == 0
    lines = card.read_text().splitlines()
    assert sorted(line for line in lines if line.startswith("Note")) == sorted(own_lines)
    assert [line for line in lines if "hecked by" in line] == ["Checked by: a, b."]


def test_a_later_verdict_may_name_only_samples_that_the_set_has_had(run, capsys):
    assert dance(f"sample {run} -n 6 --no-masks --out drawn") == 0
    digest = write_verdict("a", ["x/0001.png"])
    assert dance("clear drawn a.json") == 0
    write_verdict("a", [])
    assert dance("clear drawn a.json") == 0
    write_verdict("b", ["x/0001.png", "drawn/x/0003.png"], digest)
    assert dance("clear drawn b.json") == 2
    assert "names 'drawn/x/0003.png'" in capsys.readouterr().err
    write_verdict("b", ["x/0001.png", "x/0003.png"], digest)
    assert dance("clear drawn b.json") == 0
    assert os.listdir("drawn/x") == ["0005.png"]


def test_removed_samples_never_stay_within_the_set(run, capsys):
    assert dance(f"sample {run} -n 4 --no-masks --out drawn") == 0
    write_verdict("a", ["x/0001.png"])
    Path("drawn").rename("private")
    for flags in ("", "--aside private/x"):
        assert dance(f"clear private a.json {flags}") == 2
        assert "--aside" in capsys.readouterr().err
    assert dance("clear private a.json --aside copies") == 0
    assert Path("copies/private-1/x/0001.png").exists()


def test_a_read_only_subfolder_stops_clear_before_any_change(run, monkeypatch):
    with tempfile.TemporaryDirectory() as folder:  # which another user can reach
        monkeypatch.chdir(folder)
        assert dance(f"sample {run} -n 2 --out drawn") == 0
        write_verdict("a", [])
        assert dance("clear drawn a.json") == 0
        write_verdict("a", DrawnSet.read(Path("drawn")).samples[:1])
        for path in (Path(), *Path().rglob("*")):
            path.chmod(0o555 if path.name == "labelsTr" else 0o777)
        before = read_tree()
        os.seteuid(os.getuid() or 65534)  # root may write anywhere
        try:
            with pytest.raises(DanceError, match=r"labelsTr.*get permission"):
                clear("drawn", ["a.json"])
        finally:
            os.seteuid(os.getuid())
        assert read_tree() == before
        Path("drawn/labelsTr").chmod(0o755)
        assert len(clear("drawn", ["a.json"])) == 1


def test_a_set_without_a_card_is_known_by_its_names():
    for number in range(3):
        write_picture(f"drawn/{number:04}.png", make_texture(number))
    write_verdict("a", ["0001.png"])
    assert dance("clear drawn a.json") == 0
    assert "Checked by: a." in Path("drawn/README.txt").read_text()


@pytest.mark.medium
@pytest.mark.usefixtures("networks")
def test_a_second_check_keeps_what_the_site_has_added(capsys):
    fill_site("a")
    for number in range(3):
        write_picture(f"drawn/{number}.png", make_texture(99 + number))
    Path("a.json").write_text('{"mine": 1}')
    assert dance("check drawn a --out .") == 2
    assert Path("a.json").read_text() == '{"mine": 1}'
    Path("a.json").unlink()
    assert dance("check drawn a --out .") == dance("check drawn a --out .") == 0
    assert os.listdir("private") == ["a.html"]
    write_verdict("a", ["1.png"])
    Path("private/a.html").write_text("my notes")
    edited = set(read_tree().values())
    assert dance("check drawn a --out .") == 0
    assert json.loads(Path("a.json").read_text())["remove"] == ["1.png"]
    assert edited <= set(read_tree().values())
    Path("drawn/.dance-lock").touch()
    assert dance("check drawn a --out .") == 2
    assert "was killed" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["samples.png", "report.html", "scores.json", "best/generator.safetensors"])
def test_a_new_run_refuses_a_folder_with_a_file_that_it_would_replace(name):
    Path("best").mkdir()
    Path(name).write_text("mine")
    with pytest.raises(ValueError, match=f"would replace {name}"):
        find_earlier_run(FitConfig(folders=("a",), out="."))


def test_a_run_keeps_an_edited_picture_in_private():
    net = INFO.build_generator()
    for step, folder in itertools.product((1, 2), (Path("run"), Path("run/best"))):
        save_generator(folder, net, INFO, step)
    assert not Path("run/private").exists()
    for number, folder in enumerate(("run", "run/best")):
        write_picture(f"{folder}/samples.png", make_texture(number))
    edited = {read_tree()[f"{folder}/samples.png"] for folder in ("run", "run/best")}
    save_generator(Path("run"), net, INFO, 3)
    remove_samples(Path("run/best"))
    assert set(list_visible(read_tree("run/private")).values()) == edited
