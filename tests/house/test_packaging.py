"""What a wheel and the source archive contain."""

from __future__ import annotations

import email
import re
import runpy
import subprocess
import tarfile
import zipfile
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[2]


def sources(*folders: str) -> set[str]:
    """Returns the files of folders that git knows or would add."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", *folders]
    listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.splitlines()
    return {name for name in listed if (ROOT / name).exists()}


def test_a_wheel_has_every_file_of_the_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    build = pytest.importorskip("scikit_build_core.build")
    monkeypatch.chdir(ROOT)
    settings = {"wheel.cmake": "false", "build-dir": str(tmp_path / "build")}
    with zipfile.ZipFile(tmp_path / build.build_wheel(str(tmp_path), settings)) as wheel:
        packed = {name for name in wheel.namelist() if ".dist-info/" not in name}
    assert packed == sources("dance")


def test_the_description_stands_without_the_repository(tmp_path, monkeypatch):
    build = pytest.importorskip("scikit_build_core.build")
    monkeypatch.chdir(ROOT)
    path = tmp_path / build.prepare_metadata_for_build_wheel(str(tmp_path)) / "METADATA"
    metadata = email.message_from_string(path.read_text())
    description = metadata.get_payload()
    links = re.findall(r"\]\(([^)]+)\)", description)
    assert [link for link in links if not link.startswith(("https://", "#"))] == []
    assert "pip install" in description
    assert not re.search(r"(^|`)make ", description, re.MULTILINE)  # the source archive has no Makefile
    assert metadata.get_all("Project-URL")
    assert sum("Python :: 3." in classifier for classifier in metadata.get_all("Classifier", [])) == 3


@pytest.mark.slow
def test_the_uses_of_the_description_run(tmp_path):
    try_uses = runpy.run_path(str(ROOT / "tests" / "wheels" / "uses.py"))["try_uses"]
    try_uses((ROOT / "PACKAGE.md").read_text(), tmp_path)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_source_archive_builds_and_has_no_data_of_tests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    build = pytest.importorskip("scikit_build_core.build")
    monkeypatch.chdir(ROOT)
    with tarfile.open(tmp_path / build.build_sdist(str(tmp_path))) as archive:
        packed = {name.partition("/")[2] for name in archive.getnames()}
    needed = sources("dance", "csrc", "cuda", "cmake")
    needed |= sources("CMakeLists.txt", "pyproject.toml", "PACKAGE.md", "LICENSE")
    assert needed <= packed
    assert not [
        name for name in packed if name.startswith(("tests/", "benchmarks/", ".")) or name.endswith(".png")
    ]
