"""Where a package is not installed, imports, calls and commands say which `pip install` brings it."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

from dance import errors

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[2]
SOURCES = sorted((ROOT / "dance").rglob("*.py"))
# As if it were not installed. None in sys.modules would not do: libraries ask whether torch is among them.
WITHOUT = """
import sys

class Refuse:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] == "{}":
            raise ModuleNotFoundError(f"No module named {{name!r}}", name=name)

sys.meta_path.insert(0, Refuse())
"""
WITHOUT_TORCH = """
import importlib
import dance, dance.data, dance.gan
from dance.cli import main

def told(who, work):
    try:
        print(who, "|", work())
    except ImportError as error:
        print(who, "|", type(error).__name__, error)
    except SystemExit as stop:
        print(who, "|", "exit", stop.code)

for name in sorted({*dir(dance)} - {*dance.__all__, "ChocoGossip"}):
    told(f"import {name}", lambda: importlib.import_module(f"dance.{name}").__name__)
told("run", lambda: dance.gan.run(dance.gan.RunConfig()))
told("load", lambda: dance.data.load("digits"))
for words in ("train --help", "compare --help", "calibrate gan --help", "info", "completion bash", "train"):
    told(words, lambda: main(words.split()))
"""


def python(code: str, folder: Path) -> tuple[str, str]:
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=folder, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout, done.stderr


def names(requirements: list[str]) -> set[str]:
    return {re.split(r"[<>=]", text)[0] for text in requirements}


def test_packages_are_those_of_the_project_file() -> None:
    project = pytest.importorskip("tomllib").loads((ROOT / "pyproject.toml").read_text())["project"]
    for extra, requirements in {"": project["dependencies"], **project["optional-dependencies"]}.items():
        if extra not in ("bench", "test", "dev", "docs", "cupy12", "cupy13"):
            told = {package for package, its in errors.PACKAGES.values() if its == extra}
            shared = {
                "gan": {"filelock"},
                "transformers": {"accelerate"},
                "sites": {"cryptography"},
                "fit": {"dance-gan[gan,sites]", "transformers"},
            }.get(extra, set())
            shared |= {"torch"} - {extra}  # these are named by their own extras
            assert told == {name.partition("[")[0] for name in names(requirements) - shared}


def find_imports(path):
    """Yields the modules that a file imports, by a statement or by a call with a literal name."""
    for node in ast.walk(ast.parse(path.read_text())):
        match node:
            case ast.Import(names=aliases):
                yield from (alias.name for alias in aliases)
            case ast.ImportFrom(module=module, level=0):
                yield module
            case ast.Call(ast.Name("import_optional" | "import_module"), [ast.Constant(module), *_]):
                yield module


@pytest.mark.medium
def test_the_declared_packages_are_those_that_are_imported():
    imported = {module.partition(".")[0] for path in SOURCES for module in find_imports(path)}
    imported -= {*sys.stdlib_module_names, "dance", "sitecustomize"}
    on_request = {"ml_dtypes", "pillow_heif"}  # for one dtype or format
    for_type_checkers = {"typing_extensions"}
    assert imported - on_request - for_type_checkers == set(errors.PACKAGES)


def test_no_remedy_installs_by_the_name_that_is_not_published():
    by_name = re.compile(r"dance[-_]gan\[|install\W+dance[-_]gan")
    assert [path for path in SOURCES if by_name.search(path.read_text())] == []


def test_without_torch(tmp_path: Path) -> None:
    printed, errors = python(WITHOUT.format("torch") + WITHOUT_TORCH, tmp_path)
    told = dict(line.split(" | ", 1) for line in printed.splitlines() if " | " in line)
    for name in ("bandwidth", "data", "gan", "plan", "policy", "topology"):
        assert told[f"import {name}"] == f"dance.{name}"
    remedy = "needs torch: pip install torch"
    for name in ("ddp", "distributed", "fsdp", "gossip", "integrations", "local_sgd", "operators"):
        assert told[f"import {name}"] == f"ModuleNotFoundError dance.{name} {remedy}"
    assert told["run"] == f"ModuleNotFoundError dance.gan.run {remedy}"
    assert told["load"] == f"ModuleNotFoundError dance.data.load {remedy}"
    for words in ("train --help", "compare --help", "calibrate gan --help"):
        assert told[words] == "exit 0"
    assert told["info"] == told["completion bash"] == "0"
    assert told["train"] == "1"
    assert errors == f"dance: this command {remedy}\n"


@pytest.mark.slow
def test_a_package_has_the_name_that_pip_knows(tmp_path: Path) -> None:
    code = """
import dance
try:
    dance.gan.run(dance.gan.RunConfig(simulate=True, rounds=1, out="run"))
except ImportError as error:
    print(error)
from dance.errors import remedy
print(remedy("this", ImportError(name="PIL.Image")))
print(remedy("this", ImportError(name="timm")))
"""
    packages = " ".join(package for package, extra in errors.PACKAGES.values() if extra == "gan")
    assert "scikit-learn" in packages
    assert python(WITHOUT.format("safetensors") + code, tmp_path)[0].splitlines()[-3:] == [
        f"dance.gan.run needs safetensors: pip install {packages}",
        f"this needs pillow: pip install {packages}",
        "None",
    ]
