"""Changes of files under errors, signals and kills, at each of their operations."""

import os
import tempfile
import time
from pathlib import Path

import pytest
from PIL import Image
from stops import in_process, list_visible, read_tree, restore, stop, try_all_stops

from dance.base.changes import change_files
from dance.base.files import is_edited, seal
from dance.errors import DanceError


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("set/kept", "set/gone", "set/table", "set/card", "set/class/gone"):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(f"old {name}")


def revise():
    with change_files(Path("set")) as change:
        if Path("set/gone").exists():
            change.keep(Path("set/gone"), Path("private"))
            change.remove(Path("set/gone"))
            change.remove(Path("set/class"))
            for name in ("set/table", "set/card"):
                change.add(Path(name), replaces=True).write_text(f"new {name}")


def kill_halfway():
    """Returns the number of the kill that leaves a new table and an old card."""
    old = read_tree()
    for number in range(1, 99):
        restore(old, ["."])
        stop(revise, "SIGKILL", number)
        if read_tree().get("set/table") == b"new set/table":
            return number
    raise AssertionError("no kill came halfway")


@pytest.mark.processes
def test_each_stop_leaves_one_state():
    in_process(try_all_stops, revise)
    assert read_tree() == {
        **dict.fromkeys(["set", "private"]),
        "set/kept": b"old set/kept",
        "set/table": b"new set/table",
        "set/card": b"new set/card",
        "private/gone.earlier1": b"old set/gone",
    }
    assert Path("private").stat().st_mode & 0o777 == 0o700


@pytest.mark.processes
@pytest.mark.skipif(not os.path.isdir("/dev/shm"), reason="needs a second file system")
def test_a_link_to_another_file_system():
    old = read_tree()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        restore({}, ["."])
        Path("private").symlink_to(folder)
        restore(old, [".", "private"])
        in_process(try_all_stops, revise, ["full disk", "SIGKILL"], ["private"])
        assert os.listdir(folder) == ["gone.earlier1"]


def stop_each_recovery():
    old = read_tree()
    revise()
    new = read_tree()
    restore(old, ["."])
    first = kill_halfway()
    for number in range(1, first):
        restore(old, ["."])
        stop(revise, "SIGKILL", first)
        stop(revise, "SIGKILL", number)
        revise()
        assert read_tree() == new, number


@pytest.mark.processes
def test_a_recovery_may_be_killed_too():
    in_process(stop_each_recovery)


@pytest.mark.processes
def test_a_recovery_keeps_what_a_user_has_edited_since():
    in_process(kill_halfway)
    Path("set/table").write_text("mine")
    os.utime("set/table", (time.time() + 5,) * 2)
    before = list_visible(read_tree())
    with pytest.raises(DanceError, match="set/table has changed"):
        revise()
    assert list_visible(read_tree()) == before
    Path("set/table").rename("mine")
    Path("set").rename("moved")
    with change_files(Path("moved")):
        pass
    assert sorted(os.listdir("moved")) == ["card", "class", "gone", "kept", "table"]
    assert Path("moved/table").read_text() == "old set/table"


def test_a_file_that_appears_meanwhile_is_not_replaced():
    def write():
        with change_files(Path("b")) as change:
            for name in "ab":
                change.add(Path(name)).write_text("new")
            Path("b").write_text("mine")

    old = read_tree()
    with pytest.raises(DanceError, match="b exists"):
        write()
    assert read_tree() == old | {"b": b"mine"}


def test_a_second_command_is_refused_by_any_name_of_the_folder():
    Path("link").symlink_to("set")
    with change_files(Path("set")), change_files(Path("other")):
        for name in ("set", "link", "set/class/..", "other"):
            with pytest.raises(DanceError, match="in use"), change_files(Path(name)):
                pass


def test_a_foreign_lock_file_deletes_nothing():
    old = read_tree()
    Path("set/.dance-lock").write_bytes(b"class\0..\0")
    with change_files(Path("set")):
        pass
    assert read_tree() == old


def test_a_seal_keeps_a_picture_valid_and_shows_any_edit():
    Image.new("L", (4, 4), 7).save("a.png")
    Path("a.html").write_text("<p>page</p>\n")
    for path in map(Path, ("a.png", "a.html")):
        assert is_edited(path)
        data = seal(path.read_bytes())
        for edited in (data + b" ", b" " + data, data[:9] + b"?" + data[10:], data):
            path.write_bytes(edited)
            assert is_edited(path) == (edited != data)
    with Image.open("a.png") as picture:
        picture.verify()
    assert not is_edited(Path("missing"))
