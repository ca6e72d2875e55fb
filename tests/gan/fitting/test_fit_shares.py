"""`dance fit --share-generator` under invitations on loopback."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from ports import reserved_port
from processes import HANGS_S, wait_for
from safetensors.torch import load_file
from scan_files import make_texture, write_picture
from test_fit_invited import DIES
from test_fit_teaches import fill

from dance.cli import main
from dance.gan import load_generator
from dance.gan.styled.pairs import Pairs
from dance.gan.styled.runs import read_info

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.usefixtures("networks")]
HUB = "--labels --masks --image-size 32 --batch-size 2"
AGREES = "--labels --masks --share-generator"
SHARES = f"{HUB} --steps 20 --share-generator"
IS_LOST = f"import os\nif 'RANK' in os.environ: exec({DIES.format(update=2)!r})"


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "ab":
        fill(Path(name), has_masks=True)
    with reserved_port() as port:
        assert main(["invite", f"127.0.0.1:{port}", *"ab"]) == 0
    processes = []

    def start_party(name, flags, code=""):
        Path(f"code-{name}").mkdir(exist_ok=True)
        Path(f"code-{name}/sitecustomize.py").write_text(code)
        words = [] if name == "hub" else [name]
        words += f"{flags} --out at-{name} --invitation {name}.invitation".split()
        command = ["env", f"PYTHONPATH=code-{name}", sys.executable, "-m", "dance", "fit", *words]
        with open(f"{name}.log", "wb") as log:
            processes.append(subprocess.Popen(command, stdout=log, stderr=log))
        return processes[-1]

    yield start_party
    for process in processes:
        process.kill()
        process.wait()


def finish(*processes, codes=None):
    outcome = [process.wait(2 * HANGS_S) for process in processes]
    logs = "\n".join(path.read_text() for path in Path().glob("*.log"))
    assert outcome == (codes or [0] * len(processes)), logs
    assert "Traceback" not in logs


def test_a_run_reaches_its_sites_through_ctrl_c_and_the_loss_of_one(start, capsys):
    """Site a shares its style, and b does not. Site b misses the end, and later comes alone."""
    parties = [start("hub", f"{HUB} --steps 12"), start("a", AGREES), start("b", "--labels --masks")]
    wait_for(lambda: "step 12 of" in Path("hub.log").read_text(), *parties)
    for party in parties:
        party.send_signal(signal.SIGINT)
    finish(*parties, codes=[130] * 3)
    assert not Path("at-a/fit.json").exists()

    write_picture("at-a/best/generated/0.png", make_texture(0))
    Path("at-a/best/fit.json").write_text(Path("at-hub/fit.json").read_text())  # as of an earlier copy
    hub = start("hub", SHARES)
    finish(hub, start("a", AGREES), start("b", "--labels --masks", IS_LOST), codes=[0, 0, -9])
    assert Path("at-a/best/generated/0.png").exists()
    assert "no generator has reached b" in Path("hub.log").read_text()
    for folder in ("", "best"):
        own, whole = (load_generator(Path(run, folder), site="a").sample(4) for run in ("at-a", "at-hub"))
        assert torch.equal(own, whole)
        weights = load_file(Path("at-a", folder, "generator.safetensors"))
        rows = [x[16:18] for name, x in weights.items() if "norm" in name and x.dim() == 2]
        assert all(torch.equal(first, second) for first, second in [*rows, weights["tints"]])
    assert list(Pairs.load(Path("at-a"), read_info(Path("at-a"))).masks) == [0]
    findings = json.loads(Path("at-a/scores.json").read_text())["findings"]
    assert {row["site"] for rows in findings.values() for row in rows} == {"a"}
    assert "What the samples teach" in Path("at-a/report.html").read_text()
    assert main(["sample", "at-a", "-n", "3", "--site", "b"]) == 2
    assert "b has not shared its style" in capsys.readouterr().err
    assert main(["sample", "at-a", "-n", "3"]) == 0
    assert "in the style of: a." in Path("at-a/generated/README.txt").read_text()
    assert main(["learn", "at-a", "a", "--steps", "3"]) == 0
    assert main(["fit", "a", "b", "--out", "at-a"]) == 2
    assert "--start-from" in capsys.readouterr().err

    finish(start("hub", SHARES), start("b", "--labels --masks"))
    for site in "ab":
        own, whole = (load_generator(run, site=site).sample(4) for run in ("at-b", "at-hub"))
        assert torch.equal(own, whole)
    assert list(Pairs.load(Path("at-b"), read_info(Path("at-b"))).masks) == [0, 1]
    stored = json.loads(Path("at-hub/scores.json").read_text())
    assert set(stored["scores"]["20"]) == {row["site"] for row in stored["findings"]["lessons"]} == {"a", "b"}
