"""`dance fit`, with random networks in place of the pretrained ones."""

import base64
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import numpy as np
import pytest
import simulated_gpu
import torch
from PIL import Image
from processes import HANGS_S, run_ranks, wait_for
from scan_files import make_texture, write_nifti

from benchmarks.gpu.fit import COLOURS, write_discs
from benchmarks.sites import behind_nat
from benchmarks.testbed.namespaces import NatTestbed
from benchmarks.testbed.profiles import Profile
from dance.cli import main
from dance.errors import DanceError
from dance.gan import FitConfig, Scores, SiteScores, evaluate, fit, load_generator
from dance.gan.fitting.findings import Findings
from dance.gan.fitting.report import Report
from dance.gan.fitting.status import describe_sites
from dance.gan.styled.runs import RunInfo, read_info

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("networks")]
MARKUP = "<b>red & 1"
FLAGS = ["--image-size", "32", "--batch-size", "2"]


@pytest.fixture
def discs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return [str(write_discs(Path(site), colour)) for site, colour in COLOURS.items()]


@pytest.fixture(scope="module")
def run(tmp_path_factory, networks):
    """A site in colour with a damaged file, and a small one with dark scans of 16 bits and unequal sizes."""
    root = tmp_path_factory.mktemp("fit")
    (write_discs(root / MARKUP / "disc", COLOURS["red"]) / "damaged.png").write_bytes(b"\x89PNG")
    (root / "scans" / "noise").mkdir(parents=True)
    for number in range(20):
        pixels = np.random.default_rng(number).integers(20000, size=(30 + number, 40), dtype=np.uint16)
        Image.fromarray(pixels).save(root / "scans" / "noise" / f"{number}.png")
    return fit(
        [root / MARKUP, root / "scans"], out=root / "run", steps=60, image_size=32, batch_size=2, labels=True
    )


def test_each_site_has_its_own_colour_class_and_depth(run, tmp_path):
    for site in (MARKUP, "scans"):
        assert main(["sample", str(run), "-n", "8", "--site", site, "--out", f"{tmp_path}/{site}.npz"]) == 0
    red, scans = np.load(tmp_path / f"{MARKUP}.npz"), np.load(tmp_path / "scans.npz")
    assert (red["images"].dtype, scans["images"].dtype) == (np.uint8, np.uint16)
    assert (set(red["labels"]), set(scans["labels"])) == ({0}, {1})
    assert red["images"][..., 0].mean() > 128 > red["images"][..., 2].mean()
    assert scans["images"][..., 0].mean() < 2**15


def test_the_export_and_the_best_generator_equal_the_loaded_one(run, tmp_path):
    """No class links the two sites, so the user must choose what to export."""
    assert not (run / "generator.pt2").exists()
    assert main(["sample", str(run), "--no-all-classes", "--out", str(tmp_path / "own.pt2")]) == 0
    generator = load_generator(run, all_classes=False)
    inputs = torch.randn(3, generator.noise_size), torch.tensor([0, 1, 1])
    assert generator.round == 60
    torch.testing.assert_close(torch.export.load(tmp_path / "own.pt2").module()(*inputs), generator(*inputs))
    assert torch.equal(load_generator(run / "best", all_classes=False)(*inputs), generator(*inputs))


@pytest.mark.parametrize("site", [None, "scans"])
def test_dance_evaluate_finds_the_images_of_the_run(run, site):
    judged = evaluate(run, site=site)
    assert (judged.settings["data"], judged.settings["count"]) == (site or MARKUP, 10)
    assert judged.rows[str(run)].kid > judged.real.kid


def test_the_page_has_all_sites_as_text_and_only_generated_pictures(run):
    page = (run / "report.html").read_text()
    assert MARKUP not in page
    assert "&lt;b&gt;red &amp; 1" in page
    assert "against its training images" in page
    assert page.count("data:image/png") == 2
    [chart] = re.findall(r'data:image/svg\+xml;base64,([^"]*)', page)
    assert MARKUP in ElementTree.fromstring(base64.b64decode(chart)).itertext()  # in the browser's fonts
    assert [text.split()[-1] for text in re.findall('<img alt="([^"]*)"', page)] == ["site", "site", "time"]
    assert page.count('alt="a row of generated images') == page.count('alt="generated images of each') == 1
    stored = json.loads((run / "scores.json").read_text())
    assert list(stored["scores"]["60"]) == [MARKUP, "scans"]
    assert all(counts["bytes_sent"] > 0 for counts in stored["traffic"].values())


def test_a_run_of_0_11_keeps_its_short_average(run):
    description = json.loads((run / "fit.json").read_text())
    assert description.pop("average_steps") == 500
    assert RunInfo.parse(json.dumps(description)).average_steps == 50


def test_the_log_has_the_diagnostics_with_the_sites_names(run):
    log = (run / "private/fit.log").read_text()
    assert 'node 0 (hub): dance.gan: method "ac-gan"' in log
    assert "in total 60 steps" in log


@pytest.mark.parametrize(
    ("count", "ranks", "line"),
    [
        (2, (0, 1, 2), "training: a, b"),
        (3, (0, 2, 3), "training: b; behind: c (40% of the steps); away: a"),
        (1, (0,), "away: a"),
        (9, range(10), "training: a, b, d, e and 4 more; behind: c (40% of the steps)"),
    ],
)
def test_the_sites_in_the_line_of_progress(count, ranks, line):
    assert describe_sites("abcdefghi"[:count], ranks, {1: 1.0, 3: 0.4}) == line


def test_the_report_keeps_the_best_step_and_warns(run, tmp_path, capsys):
    shutil.copy(run / "samples.png", tmp_path)
    good = SiteScores(1.0, 0.01, 0.9, 0.01, 0.0, 0.0, 0.01)
    history = [  # the sites' scores and shares of the steps, whether they are the best, and the warning
        ({1: good, 2: replace(good, kid=3.0)}, {}, True, "scans is left behind: its KID"),
        ({1: replace(good, kid=1.5)}, {2: 0.5}, False, "trained in 50%"),
        ({}, {}, False, ""),
        ({1: good, 2: replace(good, copies=0.2)}, {}, False, "copy"),
        ({1: good, 2: good}, {}, True, ""),
    ]
    for step, (sites, shares, is_best, words) in enumerate(history, 1):
        report = Report(tmp_path, read_info(run))
        assert report.add(Scores(step, sites)) == is_best
        report.print_scores(shares, Findings())
        report.write(SimpleNamespace(fetch=lambda rank: {}), shares, Findings())
        printed = capsys.readouterr().out
        assert printed.count("warning") == bool(words)
        assert words in printed
        assert words in (tmp_path / "report.html").read_text()


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("", "give a folder for each site"),
        ("red missing", "does not exist"),
        ("red ./red", "occurs twice"),
        ("red --labels", "have no classes"),
        ("red --image-size 512", "32 to 256"),
        ("red --out red/run", "among the images"),
        ("red --device gpu", "choose from"),
        ("red --out RUN", "--image-size: the run in"),
        ("red --out RUN --image-size 32 --labels", "has the sites"),
        ("missing --invitation a.invitation", "does not exist"),
        ("--invitation a.invitation", "needs the folder"),
    ],
)
def test_mistakes_are_named_before_a_process_starts(discs, run, capsys, arguments, words):
    main(["invite", "127.0.0.1:29500", "a"])
    assert main(["fit", *arguments.replace("RUN", str(run)).split()]) in (1, 2)
    assert words in capsys.readouterr().err
    assert not Path("runs").exists()


@pytest.mark.parametrize("name", ["resnet18.a1_in1k", "dinov2-small"])
def test_a_site_without_weights_does_not_connect(discs, networks, monkeypatch, name):
    shutil.copytree(networks, "networks", copy_function=os.symlink)
    Path("networks", name, "model.safetensors").unlink()
    monkeypatch.setenv("DANCE_PRETRAINED", "networks")
    main(["invite", "127.0.0.1:29500", "a"])
    with pytest.raises(DanceError, match=f"{name} lacks"):
        fit("red", invitation="a.invitation")


def test_a_site_refuses_settings_that_contradict_it_or_name_its_files(discs):
    from dance.gan.fitting.invited import FitParty
    from dance.sites.plan import Plan

    def make_site(folder, flags, **settings):
        return FitParty(Path("a.invitation"), FitConfig(folders=(folder,), invitation="a", **settings), flags)

    main(["invite", "127.0.0.1:29500", "a"])
    site = make_site("red", {"image_size"}, image_size=32)
    settings = site.settings([])["fit"]
    site.check(Plan(settings={"fit": settings | {"steps": 5}}))
    for change, words in (
        ("image_size", "has True, not 32"),
        ("out", "has sent 'out', which sites refuse"),
        ("labels", "--labels here"),
    ):
        with pytest.raises((ValueError, DanceError), match=words):
            site.check(Plan(settings={"fit": settings | {change: True}}))
    with pytest.raises(ValueError, match="left out settings"):
        site.check(Plan(settings={"fit": {"steps": 5}}))
    with pytest.raises(ValueError, match="dance join"):
        site.check(Plan())
    for flag, value in (("mirror", True), ("image_size", 32)):
        with pytest.raises(ValueError, match=f"the hub's run has {value}"):
            make_site("red", {flag}).check(Plan(settings={"fit": settings | {flag: value}}))
    for patient in ("P01", "P02", "P03"):
        write_discs(Path("ward", patient), COLOURS["red"], 1)
    for name in ("Miller_Anna", "Okafor_Ben"):
        write_discs(Path("named", name), COLOURS["red"], 1)
    labelled = Plan(settings={"fit": settings | {"labels": True}})
    for folder, flags in (("ward", ()), ("named", ()), ("named", {"labels"})):
        with pytest.raises(ValueError, match="pass --labels here too"):
            make_site(folder, flags).check(labelled)
    make_site("named", {"labels"}, labels=True).check(labelled)


@pytest.mark.slow
def test_ctrl_c_saves_and_the_same_command_resumes(discs):
    command = [sys.executable, "-m", "dance", "fit", *discs, *FLAGS, "--no-evaluate", "--steps"]
    with subprocess.Popen([*command, "100000"], stderr=subprocess.PIPE, text=True) as process:
        wait_for(Path("runs/fit/samples.png").exists, process)
        process.send_signal(signal.SIGINT)
        assert "Traceback" not in process.communicate(timeout=HANGS_S)[1]
    assert process.returncode == 130
    step = load_generator("runs/fit").round
    samples = []
    for _ in range(2):  # the second time it is finished
        resumed = subprocess.run([*command, str(step + 15)], capture_output=True, text=True, timeout=HANGS_S)
        assert resumed.returncode == 0, resumed.stdout + resumed.stderr
        assert min(map(int, re.findall(r"resumed from step (\d+)", resumed.stderr))) >= step - 1
        assert load_generator("runs/fit").round == step + 15
        assert "--steps 4000" in resumed.stdout.splitlines()[-1]
        assert "in total" not in resumed.stdout + resumed.stderr
        samples.append(load_generator("runs/fit").sample(2))
    assert torch.equal(*samples)


@pytest.mark.slow
def test_one_site_trains_at_256_pixels_and_keeps_its_scores(discs, capfd):
    run = fit("red", steps=2, image_size=256, batch_size=2, turn=True, share_scores=False)
    assert load_generator(run).sample(1).shape == (1, 3, 256, 256)
    assert "red: KID" in capfd.readouterr().out
    assert json.loads((run / "scores.json").read_text())["scores"] == {"2": {}}


ON_GPU = f"""
import atexit, sys
sys.path.append("{simulated_gpu.ROOT}/tests/support")
import simulated_gpu
simulated_gpu.start(simulated_gpu.build())
atexit.register(lambda: print(f"GPU {{simulated_gpu.host_waits() > 0}} {{simulated_gpu.faults()[:3]}}"))
"""


@pytest.mark.slow
def test_the_check_for_gpus_passes_on_a_simulated_one(tmp_path):
    simulated_gpu.require()
    (tmp_path / "sitecustomize.py").write_text(ON_GPU)
    environment = os.environ | {"PYTHONPATH": f"{tmp_path}:{simulated_gpu.ROOT}"}
    command = [sys.executable, "-m", "benchmarks.gpu.fit"]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=4 * HANGS_S)
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.count("GPU True []") == 3, result.stdout


@pytest.mark.slow
@pytest.mark.parametrize(("device", "size"), [("cuda", 32), ("cpu", 256)])
def test_scans_with_classes_and_masks_train_from_an_earlier_run(tmp_path, device, size):
    environment = dict(os.environ)
    if device == "cuda":
        simulated_gpu.require()
        (tmp_path / "sitecustomize.py").write_text(ON_GPU)
        environment["PYTHONPATH"] = f"{tmp_path}:{simulated_gpu.ROOT}"
    for number in range(12):
        voxels = np.stack([make_texture([number, depth], 900) for depth in range(8)], 2)
        folder = tmp_path / "ward" / ("benign", "malignant")[number % 2]
        write_nifti(folder / f"case{number}.nii", voxels)
        write_nifti(
            folder / f"case{number}_mask.nii",
            np.pad(voxels[8:24, 8:24] > 450, [[8], [8], [0]]).astype(np.uint8),
        )
    flags = f"--steps 3 --batch-size 2 --image-size {size} --device {device}"
    for run_flags in ("--out old --no-evaluate", "--out new --start-from old --labels --masks"):
        command = [sys.executable, *f"-m dance fit ward {flags} {run_flags}".split()]
        result = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=2 * HANGS_S
        )
        assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.count("GPU True []") == 2 * (device == "cuda"), result.stdout
    assert result.stdout.count("from samples alone") == 2, result.stdout
    assert main(["sample", f"{tmp_path}/new", "-n", "3", "--out", f"{tmp_path}/pairs.npz"]) == 0
    assert np.load(tmp_path / "pairs.npz")["masks"].shape == (3, size, size)
    for flags, out in (("", "on_device.npz"), ("--no-masks", "folder"), ("", "grid.png"), ("", "g.pt2")):
        command = [sys.executable, *f"-m dance sample new -n 3 --device {device} --out {out} {flags}".split()]
        subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=HANGS_S)
    images, expected = (np.load(tmp_path / name)["images"] for name in ("on_device.npz", "pairs.npz"))
    assert np.abs(images.astype(float) - expected).max() <= 1


COUNT_WAITS = """
from dance.gan.fitting.progress import Progress
waits = []
def end_step(self, usual=Progress.end_step):
    usual(self)
    waits.append(simulated_gpu.host_waits())
Progress.end_step = end_step
atexit.register(lambda: waits and print("WAITS", *(b - a for a, b in zip(waits[14:], waits[15:]))))
"""


@pytest.mark.slow
def test_a_step_waits_for_its_gpu_only_where_the_manual_says(discs, tmp_path):
    simulated_gpu.require()
    (tmp_path / "sitecustomize.py").write_text(ON_GPU + COUNT_WAITS)
    flags = "red blue --steps 26 --batch-size 2 --image-size 32 --device cuda --no-evaluate"
    printed = subprocess.check_output(
        [sys.executable, "-m", "dance", "fit", *flags.split()],
        env=os.environ | {"PYTHONPATH": str(tmp_path)},
        text=True,
        timeout=2 * HANGS_S,
    )
    medians = [np.median([int(x) for x in line.split()]) for line in re.findall("WAITS (.*)", printed)]
    assert len(medians) == 3
    assert max(medians) <= 6, printed


class InvitedFit(behind_nat.Run):
    steps = 800  # a killed site may take the time of 300 to return

    def start(self, node):
        arguments = [[*FLAGS, "--steps", str(self.steps)], ["red"], ["blue"]][node]
        command = [sys.executable, "-m", "dance", "fit", *arguments, "--out", f"at-{node}"]
        command += ["--invitation", f"{self.names[node]}.invitation"]
        with open(f"{node}.log", "ab") as log:
            self.processes[node] = subprocess.Popen(
                self.testbed.command(node, command), stdout=log, stderr=log
            )


@pytest.mark.slow
@pytest.mark.shaped
def test_a_killed_site_and_a_killed_hub_return_over_a_lossy_link(discs, tmp_path):
    if reason := behind_nat.unavailable():
        pytest.skip(reason)
    with NatTestbed.of(3, Profile(up_mbps=10, down_mbps=10, round_trip_s=0.05, loss=0.005)) as bed:
        run = InvitedFit(bed, tmp_path, [], ranks=1)
        try:
            for node in range(3):
                run.start(node)
            run.wait(lambda: "step 10 of" in run.log(2))
            run.kill(2)
            run.start(2)
            run.wait(lambda: "resumed" in run.log(2) and "00 of 800" in run.log(2))
            run.kill(0)
            saved_step = load_generator("at-0").round
            run.start(0)
            run.finish()
        finally:
            for node in list(run.processes):
                run.kill(node)
    assert int(re.search(r"resumed from step (\d+)", run.log(0))[1]) >= saved_step
    assert list(json.loads(Path("at-0/scores.json").read_text())["scores"]["800"]) == ["site-1", "site-2"]
    for site, channel in (("site-1", 0), ("site-2", 2)):
        assert load_generator("at-0", site=site).sample(20).mean((0, 2, 3)).argmax() == channel
    assert not any("Traceback" in run.log(node) for node in range(3))


@pytest.mark.slow
@pytest.mark.shaped
def test_sites_report_a_hub_that_is_lost_before_the_last_scores(discs, tmp_path):
    if reason := behind_nat.unavailable():
        pytest.skip(reason)
    with NatTestbed.of(3, Profile(up_mbps=10, down_mbps=10, round_trip_s=0.05)) as bed:
        run = InvitedFit(bed, tmp_path, [], ranks=1)
        run.steps = 12
        try:
            for node in range(3):
                run.start(node)
            run.wait(lambda: all("step 12 of" in run.log(node) for node in range(3)))
            run.kill(0)
            run.start(0)
            for site in (1, 2):
                assert run.processes[site].wait(HANGS_S) != 0
                assert "run the same commands again" in run.log(site)
                run.start(site)
            run.finish()
        finally:
            for node in list(run.processes):
                run.kill(node)
    assert list(json.loads(Path("at-0/scores.json").read_text())["scores"]["12"]) == ["site-1", "site-2"]
    assert Path("at-0/generator.pt2").exists()


def _run_script(rank, code):
    exec(code, names := {})
    return names["gan"].step, bool(rank or names["G"].tints.all())


@pytest.mark.slow
def test_the_recipe_of_the_manual_trains_both_styles(networks):
    page = (simulated_gpu.ROOT / "docs" / "fit.md").read_text()
    [recipe] = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    setup = f"import os; os.environ['DANCE_PRETRAINED'] = {str(networks)!r}\n"
    assert run_ranks(_run_script, 2, setup + recipe) == [(10, True)] * 2
