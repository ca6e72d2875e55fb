"""What a wheel and the source archive contain."""

from __future__ import annotations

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
    pytest.importorskip("hatch_fancy_pypi_readme")
    monkeypatch.chdir(ROOT)
    settings = {"wheel.cmake": "false", "build-dir": str(tmp_path / "build")}
    with zipfile.ZipFile(tmp_path / build.build_wheel(str(tmp_path), settings)) as wheel:
        packed = {name for name in wheel.namelist() if ".dist-info/" not in name}
    assert packed == sources("dance", "dance-stubs")


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_source_archive_builds_and_has_no_data_of_tests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    build = pytest.importorskip("scikit_build_core.build")
    pytest.importorskip("hatch_fancy_pypi_readme")
    monkeypatch.chdir(ROOT)
    with tarfile.open(tmp_path / build.build_sdist(str(tmp_path))) as archive:
        packed = {name.partition("/")[2] for name in archive.getnames()}
    needed = sources("dance", "dance-stubs", "csrc", "cuda", "cmake")
    needed |= sources("CMakeLists.txt", "pyproject.toml", "README.md", "LICENSE")
    assert needed <= packed
    assert not [
        name for name in packed if name.startswith(("tests/", "benchmarks/", ".")) or name.endswith(".png")
    ]
