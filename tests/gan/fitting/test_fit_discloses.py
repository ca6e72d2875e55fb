"""What leaves a site of `dance fit`, what stays in its folder, and which questions it refuses."""

import base64
import json
import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch
from fitted_runs import describe_run, write_run
from ports import reserved_port
from processes import HANGS_S, wait_for
from scan_files import write_picture
from test_fit_teaches import draw_shape, fill

from dance.cli import main
from dance.gan import FitConfig, fit, load_generator
from dance.gan.fitting.disclosures import KINDS
from dance.gan.fitting.findings import ClassScores, Lesson
from dance.gan.fitting.lessons import take_exam
from dance.gan.fitting.questions import QuestionError, check_images
from dance.gan.styled.runs import read_info
from dance.gan.styled.students import Student, Symmetry

ROOT = Path(__file__).parents[3]
HUB = "--labels --masks --image-size 32 --batch-size 2"
HEADER_NBYTES = 8 * 48  # gloo announces and frames the head and the body of a message, in both directions
# Notes the bytes that the kernel has sent for a rank, before the rank closes its sockets.
COUNTS_BYTES = """
import contextlib, socket, struct
from dance.base.tcp.connection import tcp_sockets
from dance.gan.attached import AttachedGan

def close(gan, usual=AttachedGan.close):
    counts = [0, 0]  # to peers, and to the store
    for x in tcp_sockets():
        with contextlib.suppress(OSError):  # it listens
            is_store = x.getpeername()[1] == int(os.environ["MASTER_PORT"])
            info = x.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
            counts[is_store] += struct.unpack_from("Q", info, 120)[0]  # tcpi_bytes_acked
    print("bytes acknowledged:", *counts, flush=True)
    usual(gan)

AttachedGan.close = close
"""
NOTES_ORDERS = """
import hashlib
from dance.base.packing import pack
from dance.gan.scores.at_sites.board import Board

def send(board, peer, topic, message, usual=Board.send):
    if message is not None:
        print("sends", topic, hashlib.sha256(pack(message)).hexdigest(), flush=True)
    usual(board, peer, topic, message)

Board.send = send
"""
ASKS = """
import torch
from dance.gan.attached import AttachedGan

def ask(gan, question, usual=AttachedGan.ask):
    def ask_more(rank):
        first = question(rank)
        return first.repeat({repeats}, 1, 1, 1) if isinstance(first, torch.Tensor) else first
    return usual(gan, ask_more)

AttachedGan.ask = ask
"""


@pytest.fixture
def start(tmp_path, monkeypatch, networks):
    monkeypatch.chdir(tmp_path)
    processes = []

    def start_party(name, flags, code=""):
        Path(f"code-{name}").mkdir(exist_ok=True)
        Path(f"code-{name}/sitecustomize.py").write_text(
            f"import os\nif 'RANK' in os.environ: exec({code!r})"
        )
        words = f"--out at-{name} {flags} --invitation {name}.invitation".split()
        command = ["env", f"PYTHONPATH=code-{name}", sys.executable, "-m", "dance", "fit", *words]
        with open(f"{name}.log", "wb") as log:
            processes.append(subprocess.Popen(command, stdout=log, stderr=log))
        return processes[-1]

    yield start_party
    for process in processes:
        process.kill()
        process.wait()


def invite(*sites):
    with reserved_port() as port:
        assert main(["invite", f"127.0.0.1:{port}", *sites]) == 0


def finish(*processes):
    codes = [process.wait(2 * HANGS_S) for process in processes]
    assert not any(codes), "\n".join(path.read_text() for path in Path().glob("*.log"))


def read_parts(site):
    return json.loads(Path(f"at-{site}/private/sent-{site}.json").read_text())["parts"]


def read_listed_kinds(run):
    return set(re.findall(r"<li><b>(\w+)</b>", Path(run, "private/images.html").read_text()))


@pytest.mark.slow
@pytest.mark.processes
def test_the_record_has_the_kinds_of_the_page_and_the_bytes_of_the_kernel(start):
    invite("a", "b")
    for name in "ab":
        fill(Path(name), has_masks=True)
    hub = f"{HUB} --share-generator --steps"
    flags = {"a": "a --labels --masks --share-generator", "b": "b --labels --no-share-scores"}
    finish(start("hub", f"{hub} 60"), *(start(name, flags[name], COUNTS_BYTES) for name in "ab"))
    assert read_listed_kinds("at-a") == set(KINDS)
    for site, other in ("ab", "ba"):
        [part] = read_parts(site)
        assert {row["kind"] for row in part["sent"]} == read_listed_kinds(f"at-{site}")
        assert {row["to"] for row in part["sent"] if row["kind"] == "gossip"} == {other}
        assert part["flags"]["--share-scores"] == (site == "a")
        terminal = Path(f"{site}.log").read_text()
        [counts] = re.findall("bytes acknowledged: (.*)", terminal)
        to_peers, to_store = map(int, counts.split())
        direct_rows = [row for row in part["sent"] if row["kind"] in ("feedback", "gossip", "state")]
        direct_nbytes, nbytes = (sum(row["bytes"] for row in rows) for rows in (direct_rows, part["sent"]))
        headers_nbytes = HEADER_NBYTES * sum(row["messages"] for row in direct_rows)
        assert direct_nbytes < to_peers < direct_nbytes + headers_nbytes
        assert nbytes - direct_nbytes < to_store  # which also gets heartbeats and polls, as time passes
        log = Path(f"at-{site}/private/fit.log").read_text()
        assert [x for x in terminal.splitlines() if x not in log and "acknowledged" not in x] == []
    first = read_parts("a")[0]
    finish(start("hub", f"{hub} 61"), *(start(name, flags[name]) for name in "ab"))
    assert [part == first for part in read_parts("a")] == [True, False]


@pytest.mark.slow
@pytest.mark.processes
def test_a_site_that_keeps_its_scores_sends_the_same_whatever_it_holds_out(start):
    invite("a")
    messages = []
    for name, counts in (("first", (3, 9)), ("second", (40, 7))):
        fill(Path(name, "train"), has_masks=False, count=20)
        for class_name, count in zip(("disc", "<b>ring"), counts, strict=True):
            for number in range(count):
                write_picture(f"{name}/test/{class_name}/{number}.png", draw_shape(number, False)[0])
        hub = start("hub", f"--labels --image-size 32 --steps 1 --out hub-{name}")
        finish(hub, start("a", f"{name} --labels --no-share-scores --out a-{name}", NOTES_ORDERS))
        assert "a: KID" in Path("a.log").read_text()
        messages.append(re.findall("sends .*", Path("a.log").read_text()))
    assert len(messages[0]) == 1
    assert messages[0] == messages[1]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("repeats", "code", "words"), [(2, 0, "refused the hub's question for masks"), (300, 1, "more than the")]
)
def test_a_site_refuses_more_samples_than_the_run_foresees(start, repeats, code, words):
    invite("a")
    fill(Path("a"), has_masks=True)
    start("hub", f"{HUB} --steps 1", ASKS.format(repeats=repeats))
    assert start("a", "a --labels --masks").wait(HANGS_S) == code
    assert words in Path("a.log").read_text()
    assert not {"copies", "masks"} & {row["kind"] for row in read_parts("a")[0]["sent"]}


@pytest.mark.slow
@pytest.mark.processes
def test_the_hub_says_that_a_site_has_left_because_of_its_flags(start):
    invite("a")
    fill(Path("a"), has_masks=False, count=4)
    hub = start("hub", "--image-size 32 --no-evaluate")
    assert start("a", "a --image-size 64 --no-evaluate").wait(HANGS_S) == 2
    wait_for(lambda: "a has left on seeing the run's settings" in Path("hub.log").read_text(), hub)
    assert "the hub's run has 32" in Path("at-a/private/fit.log").read_text()


@pytest.mark.processes
@pytest.mark.usefixtures("networks")
def test_a_run_replaces_the_page_with_real_images_and_logs_all_lines(tmp_path, capfd):
    site = fill(tmp_path / "a", has_masks=False, count=8)
    (site / "cut.png").write_bytes(b"\x89PNG")
    (site / "Miller.png").touch()
    settings = {"out": tmp_path / "run", "image_size": 32, "evaluate": False, "steps": 2}
    settings["skip_files"] = "Miller*"
    page = fit(site, dry_run=True, **settings) / "private/images.html"
    png_start = base64.b64encode(b"\x89PNG\r\n").decode()
    assert png_start in page.read_text()
    (tmp_path / "run/fit.json").write_text(describe_run({"a": []}).to_json())
    (tmp_path / "run/fit.log").write_text("of an earlier version\n")
    capfd.readouterr()
    run = fit(site, **settings)
    assert png_start not in page.read_text()
    lines = "".join(capfd.readouterr()).splitlines()
    assert any("cut.png" in line for line in lines)
    assert [line for line in lines if line not in (run / "private/fit.log").read_text()] == []
    assert (run / "private/fit.log").read_text().startswith("of an earlier version")
    assert (run / "private").stat().st_mode & 0o777 == 0o700
    public = [path.read_bytes() for path in run.rglob("*.*") if "private" not in path.parts]
    assert not any(name in data for data in public for name in (b"cut.png", b"Miller", bytes(site)))
    assert read_info(run).layout.skip_files == "Miller*"
    [part] = json.loads((run / "private/sent-a.json").read_text())["parts"]
    messages = Counter({row["kind"]: row["messages"] for row in part["sent"]})
    assert messages["feedback"] >= 2
    assert set(messages) <= read_listed_kinds(run)


@pytest.mark.skipif(os.getuid() != 0, reason="needs root, to become another user")
def test_another_user_opens_a_run(tmp_path, monkeypatch):
    info = describe_run({"a": []})
    write_run(tmp_path, info, info.build_generator(), {})
    (tmp_path / "private").mkdir(0o700)
    tmp_path.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    expected = load_generator(".").sample(2)
    os.seteuid(65534)
    try:
        assert torch.equal(load_generator(".").sample(2), expected)
    finally:
        os.seteuid(0)


def test_the_manual_names_each_kind():
    section = (ROOT / "docs/privacy.md").read_text().partition("## What others see")[2]
    assert [kind for kind in KINDS if f"`{kind}`" not in section] == []


@pytest.mark.parametrize("question", [None, torch.zeros(2, 3), torch.zeros(3, 3, dtype=torch.uint8)])
def test_other_images_than_the_run_has_are_refused(question):
    with pytest.raises(QuestionError, match=r"shape \(2, 3\)"):
        check_images(question, (2, 3))


@pytest.mark.parametrize(
    ("question", "has_masks"),
    [
        (None, True),
        ({False: (5_000_000, {}, {})}, True),
        ({True: (257, {}, {})}, True),
        ({False: (2, {}, {})}, True),
        ({"other": (2, {}, {})}, True),
        ({True: (2, Student(3, 2, segments=True).state_dict(), {})}, False),
        ({True: (2, Student(3, 2, segments=True).state_dict(), {"by_name": {"a": 999}})}, True),
    ],
)
def test_other_students_than_the_run_has_are_refused(question, has_masks):
    with pytest.raises(QuestionError):
        take_exam(
            question, None, None, FitConfig(folders=(), masks=has_masks), describe_run({"a": ["x", "y"]})
        )


def test_many_mask_classes_are_voted_on_in_small_batches():
    student = Student(1, 256, segments=True)
    images = torch.randint(256, (5, 1, 128, 128), dtype=torch.uint8)
    votes = list(student.vote(images, Symmetry(mirrors=True)))
    assert max(batch.nbytes for batch in votes) <= 32 << 20
    torch.testing.assert_close(torch.cat(votes).sum(1), torch.full((5, 128, 128), 2.0))


@pytest.mark.parametrize(
    ("segments", "rows", "words"),
    [
        (False, [(0.5, 0.8, 200), (0.8, 0.8, 200)], "not instead; 0 loses"),
        (False, [(0.79, 0.8, 200), (0.8, 0.8, 200)], "as well"),
        (False, [(0.95, 0.8, 200), (0.9, 0.8, 200)], "more than"),
        (False, [(1.0, 0.0, 50), (0.0, 1.0, 50)], "guessing"),
        (False, [(0.6, 0.2, 12), (0.6, 0.2, 12)], "guessing"),
        (False, [(1.0, 0.4, 5), (1.0, 0.4, 5)], "10 held-out images support no conclusion"),
        (False, [(0.8, 0.9, 10), (0.9, 0.8, 10)], "too few to compare"),
        (False, [(1.0, 1.0, 90)], "one class"),
        (True, [(0.0, 0.8, 100)], "guessing"),
        (True, [(0.9, 0.9, 10), (0.9, 0.9, 10)], "no conclusion"),
    ],
)
def test_a_lesson_says_only_what_follows(segments, rows, words):
    classes = [ClassScores(str(number), *row) for number, row in enumerate(rows)]
    assert words in Lesson("x", segments, classes).conclude()
