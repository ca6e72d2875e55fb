"""The README's three uses load few lines, and no package that gets only repairs (ARCHITECTURE.md)."""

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
MAX_LINES = 72_000
REPAIRS_ONLY = re.compile(
    r"dance\.(gan\.builtin|gan\.one_shot|attaching|ddp|elastic|fsdp|integrations|local_sgd|lowrank|pace|patches|race"
    r"|gradients|synchronous)\b"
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
    files = {Path(line).relative_to(ROOT) for line in log.read_text().splitlines()}
    paths = {file.with_suffix("") for file in files if file.suffix == ".py"}  # templates are executed too
    return {".".join(path.parts).removesuffix(".__init__") for path in paths}


def find_repairs_only(modules):
    return set(filter(REPAIRS_ONLY.match, modules))


def count_lines(module):
    path = ROOT.joinpath(*module.split("."))
    file = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return len(file.read_text().splitlines())


def run_script_of_the_readme(folder, call):
    scripts = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    [script] = (each for each in scripts if call in each)
    (folder / "script.py").write_text(script)
    return list_loaded_modules(
        folder, "torch.distributed.run", "--standalone", "--nproc-per-node", "2", "script.py"
    )


@pytest.fixture(scope="module")
def fit_folder(tmp_path_factory):
    return tmp_path_factory.mktemp("fit")


@pytest.fixture(scope="module")
def fit_modules(networks, fit_folder):
    sites = [str(write_discs(fit_folder / site, colour)) for site, colour in COLOURS.items()]
    flags = ["--image-size", "32", "--batch-size", "2", "--steps", "4", "--out", "run"]
    return list_loaded_modules(fit_folder, "dance", "fit", *sites, *flags)


@pytest.fixture(scope="module")
def gan_modules(tmp_path_factory):
    return run_script_of_the_readme(tmp_path_factory.mktemp("gan"), "dance.gan.attach")


@pytest.fixture(scope="module")
def all_reduce_modules(tmp_path_factory):
    return run_script_of_the_readme(tmp_path_factory.mktemp("all_reduce"), "dd.all_reduce")


@pytest.fixture(scope="module")
def bench_modules(tmp_path_factory):
    flags = ["--codec", "int8", "sign", "--numel", "4Ki", "--repetitions", "1"]
    return list_loaded_modules(tmp_path_factory.mktemp("bench"), "dance", "bench", *flags)


def test_fit_and_sample(fit_modules, fit_folder):
    modules = fit_modules | list_loaded_modules(fit_folder, "dance", "sample", "run", "-n", "2")
    assert {"dance.gan.fitting.training", "dance.gan.sampling"} <= modules
    assert not find_repairs_only(modules)


@pytest.mark.parametrize("fixture", ["gan_modules", "all_reduce_modules"])
def test_a_script_of_the_readme(fixture, request):
    modules = request.getfixturevalue(fixture)
    assert "dance.distributed" in modules
    assert not find_repairs_only(modules)


def test_bench_loads_only_the_settings_of_lowrank(bench_modules):
    assert find_repairs_only(bench_modules) == {"dance.lowrank", "dance.lowrank.settings"}


def test_the_three_uses_load_few_lines(fit_modules, gan_modules, all_reduce_modules, bench_modules):
    """The bound holds even with the scores of `dance fit`. `pytest -s` shows the count."""
    modules = fit_modules | gan_modules | all_reduce_modules | bench_modules
    num_lines = sum(map(count_lines, modules))
    print(f"{num_lines:,} lines in {len(modules)} modules")
    assert num_lines < MAX_LINES, "import on demand what none of these programs executes"
