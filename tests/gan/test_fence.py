"""No process of the README's three uses loads a region that gets only repairs (ARCHITECTURE.md)."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from processes import HANGS_S

from benchmarks.gpu.fit import COLOURS, write_discs

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[2]
OUTER_REGIONS = re.compile(
    r"dance\.(gan\.builtin|attaching|ddp|elastic|fsdp|integrations|local_sgd|lowrank|pace|patches|race"
    r"|synchronous)\b"
)
# Each module is recorded when it begins to run, because a forked rank ends without the handlers of atexit.
RECORDER = """
import sys

def record(event, arguments):
    if event == "exec" and getattr(arguments[0], "co_filename", "").startswith({package!r}):
        with open({log!r}, "a") as log:
            print(arguments[0].co_filename, file=log)

sys.addaudithook(record)
"""


def list_loaded_modules(folder, *arguments):
    """Runs ``python -m`` with the arguments, and returns the modules of dance that any process has loaded."""
    log = folder / "loaded.txt"
    (folder / "sitecustomize.py").write_text(RECORDER.format(package=f"{ROOT}/dance/", log=str(log)))
    environment = os.environ | {"PYTHONPATH": str(folder)}
    command = [sys.executable, "-m", *arguments]
    subprocess.run(command, cwd=folder, env=environment, timeout=HANGS_S, check=True)
    paths = {Path(line).relative_to(ROOT).with_suffix("") for line in log.read_text().splitlines()}
    return {".".join(path.parts).removesuffix(".__init__") for path in paths}


def find_outer(modules):
    return set(filter(OUTER_REGIONS.match, modules))


def test_fit_and_sample(networks, tmp_path):
    sites = [str(write_discs(tmp_path / site, colour)) for site, colour in COLOURS.items()]
    flags = ["--image-size", "32", "--batch-size", "2", "--steps", "4", "--out", "run"]
    modules = list_loaded_modules(tmp_path, "dance", "fit", *sites, *flags)
    modules |= list_loaded_modules(tmp_path, "dance", "sample", "run", "-n", "2")
    assert {"dance.gan.fitting.training", "dance.gan.sampling"} <= modules
    assert not find_outer(modules)


@pytest.mark.parametrize("call", ["dance.gan.attach", "dd.all_reduce"])
def test_a_script_of_the_readme(call, tmp_path):
    scripts = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    [script] = (each for each in scripts if call in each)
    (tmp_path / "script.py").write_text(script)
    modules = list_loaded_modules(
        tmp_path, "torch.distributed.run", "--standalone", "--nproc-per-node", "2", "script.py"
    )
    assert "dance.distributed" in modules
    assert not find_outer(modules)


def test_bench_loads_only_the_settings_of_lowrank(tmp_path):
    flags = ["--codec", "int8", "sign", "--numel", "4Ki", "--repetitions", "1"]
    modules = list_loaded_modules(tmp_path, "dance", "bench", *flags)
    assert find_outer(modules) == {"dance.lowrank", "dance.lowrank.settings"}
