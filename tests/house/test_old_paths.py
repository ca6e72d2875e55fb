"""Import paths of earlier versions lead to today's modules, for Python and for type checkers."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import dance
from dance.base.moved import MOVED_MODULES

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("old", MOVED_MODULES)
def test_an_old_path_imports_the_same_module(old: str) -> None:
    assert import_module(old) is import_module(MOVED_MODULES[old])


@pytest.mark.parametrize(
    "old", ["metrics.usefulness", "by_hand.show", "by_hand.private", "by_hand.gaussians"]
)
def test_an_old_path_hides_no_function_of_its_name(old: str) -> None:
    package, name = old.split(".")
    assert import_module(f"dance.gan.{old}") is import_module(f"dance.gan.builtin.{old}")
    assert callable(getattr(import_module(f"dance.gan.{package}"), name))


@pytest.mark.parametrize("old", ["trained", "output.trained", "builtin.output.trained"])
def test_load_generator_keeps_its_old_paths(old: str) -> None:
    assert import_module(f"dance.gan.{old}").load_generator is dance.gan.load_generator


def test_a_module_may_move_twice() -> None:
    assert import_module("dance.gan.output.sampling") is import_module("dance.gan.sampling")


LOAD_SETTINGS = """
import io, torch
from dance.gan import RunConfig
file = io.BytesIO()
torch.save(RunConfig(seed=3), file, _use_new_zipfile_serialization=False)
former_data = file.getvalue().replace(b"dance.gan.builtin.config", b"dance.gan.config")
assert torch.load(io.BytesIO(former_data), weights_only=True) == RunConfig(seed=3)
"""


@pytest.mark.processes
def test_torch_opens_settings_under_their_former_names() -> None:
    subprocess.run([sys.executable, "-c", LOAD_SETTINGS], check=True)


def test_stubs_show_type_checkers_the_same_modules() -> None:
    """A type checker reads `dance-stubs` for `import dance.old`, and dance/__init__.py for `dance.old`."""
    stubs = {path.stem: path.read_text() for path in (ROOT / "dance-stubs").glob("*.pyi")}
    assert stubs == {old: f"from {MOVED_MODULES[f'dance.{old}']} import *\n" for old in stubs}
    listed = re.findall(
        r"^    from (\S+) import (\S+) as (\S+)$", Path(dance.__file__).read_text(), re.MULTILINE
    )
    moved = {
        name: f"{package}.{module}" for package, module, name in listed if f"dance.{name}" in MOVED_MODULES
    }
    assert moved == {old: MOVED_MODULES[f"dance.{old}"] for old in stubs}
