"""What a build from source chooses: CUDA or not, and for which GPUs."""

from __future__ import annotations

import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[2]


def cmake(
    tmp_path: Path, python: Path, path: Path, architectures: str = "native", cpu: str = "x86_64"
) -> str:
    """Returns what a build finds: whether torch lacks CUDA, and the architectures for which it compiles."""
    program = Path(sysconfig.get_path("scripts")) / "cmake"
    script = tmp_path / "script.cmake"
    script.write_text(f"""
cmake_minimum_required(VERSION 3.25)
set(DANCE_CUDA OFF)
set(CMAKE_SYSTEM_PROCESSOR {cpu})
set(DANCE_CUDA_ARCHITECTURES {architectures})
include({ROOT}/cmake/cuda.cmake)
set(Python_EXECUTABLE {python})
set(CMAKE_CUDA_COMPILER {path}/nvcc)
dance_find_cpu_torch(without)
dance_choose_architectures(chosen)
message("${{without}} ${{chosen}}")
""")
    done = subprocess.run(
        [program if program.exists() else "cmake", "-P", script],
        cwd=tmp_path,
        env={"PATH": f"{path}:/usr/bin:/bin"},
        capture_output=True,
        text=True,
        check=True,
    )
    return done.stderr.strip()


def test_cuda_is_built_for_the_gpus_here_and_not_beside_a_torch_without_it(tmp_path: Path) -> None:
    """The environment, nvidia-smi and nvcc are made up."""
    venv.create(tmp_path / "env", with_pip=False, symlinks=True)
    python = tmp_path / "env" / "bin" / "python"
    torch = (
        tmp_path
        / "env"
        / "lib"
        / f"python{sys.version_info[0]}.{sys.version_info[1]}"
        / "site-packages"
        / "torch"
    )
    commands = tmp_path / "commands"
    commands.mkdir()

    def command(name: str, *lines: str) -> None:
        (commands / name).write_text("#!/bin/sh\n" + "".join(f"echo {line}\n" for line in lines))
        (commands / name).chmod(0o755)

    command("nvcc", "sm_80", "sm_86", "sm_120")
    command("nvidia-smi", "8.0")
    assert cmake(tmp_path, python, commands) == "OFF 80-real"
    torch.mkdir()
    (torch / "__init__.py").write_text("raise SystemExit('torch was imported')\n")
    (torch / "version.py").write_text("__version__ = '2.13.0+cpu'\ncuda: str | None = None\nhip = None\n")
    command("nvidia-smi", "8.6", "12.0", "8.6")
    assert cmake(tmp_path, python, commands) == "ON 86-real;120-real"
    (torch / "version.py").write_text("__version__ = '2.13.0'\ncuda: str | None = '13.0'\nhip = None\n")
    command("nvidia-smi", "13.0")  # newer than this nvcc: the driver compiles it from the PTX
    assert cmake(tmp_path, python, commands) == "OFF 120-virtual"
    assert cmake(tmp_path, python, commands, "80;90-virtual") == "OFF 80;90-virtual"


def script(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


@pytest.mark.parametrize(
    ("answer", "chosen", "warning"),
    [
        ("echo 7.5", "75-real", ""),
        ("echo 8.7", "87-real", ""),
        ("echo 8.9; echo 8.8", "87-virtual", ""),
        ("echo 11.0", "100-virtual", ""),
        ("echo 7.0", "75-real;75-virtual", "compute capability 7.0, so the kernels will not run"),
        ("echo 6.1; echo 9.0", "90-real", "compute capability 6.1, so the kernels will not run"),
        ("echo No devices were found; exit 6", "75-real;75-virtual", "no GPU is visible"),
        ("echo NVML library version: 580.65; exit 18", "75-real;75-virtual", "no GPU is visible"),
        ("exit 127", "75-real;75-virtual", "no GPU is visible"),
    ],
)
def test_a_gpu_gets_code_that_it_runs_or_a_warning(tmp_path, answer, chosen, warning):
    script(tmp_path / "nvcc", "printf 'sm_%s\\n' 75 80 87 90 120 100")
    script(tmp_path / "nvidia-smi", answer)
    *before, last = cmake(tmp_path, tmp_path / "none", tmp_path).split()
    assert last == chosen
    assert warning in " ".join(before)
    assert ("Warning" in before) == bool(warning)


def test_wheels_for_arm_have_code_for_jetson_orin(tmp_path):
    x86, arm = (cmake(tmp_path, tmp_path / "none", tmp_path, "all", cpu) for cpu in ("x86_64", "aarch64"))
    assert {*arm.split(";")} - {*x86.split(";")} == {"87-real"}


def test_wheels_have_code_for_the_oldest_gpus_that_convert_fp8(tmp_path):
    assert "89-real" in cmake(tmp_path, tmp_path / "none", tmp_path, "all", "x86_64").split(";")


@pytest.mark.parametrize(("cores", "machine"), [(1, "aarch64"), (2, "x86_64"), (64, "x86_64")])
def test_gpu_check_fits_the_machine(tmp_path, cores, machine):
    """Its commands are made up, and only note their arguments."""
    (tmp_path / "benchmarks").mkdir()
    check = shutil.copy(ROOT / "benchmarks" / "gpu_check.sh", tmp_path / "benchmarks")
    for name in ("python3", "timeout"):
        script(tmp_path / name, f'echo {name} "$@" >>{tmp_path}/calls')
    for name, answer in {"nproc": cores, "uname": machine, "nvidia-smi": "7.5"}.items():
        script(tmp_path / name, f"echo {answer}")
    for stage in ("prepare", "build"):
        subprocess.run(["bash", check, stage], env={"PATH": f"{tmp_path}:/usr/bin:/bin"}, check=True)
    calls = (tmp_path / "calls").read_text().splitlines()
    [download] = (each.split() for each in calls if "pip download" in each)
    assert f"manylinux_2_28_{machine}" in download
    assert all(word.endswith(machine) for word in download if word.startswith("manylinux"))
    [limit_s] = (int(each.split()[3]) for each in calls if "--no-build-isolation" in each)
    assert limit_s >= 2 * max(560 / cores, 185)  # the estimates of CMakeLists.txt


@pytest.mark.parametrize("num_gpus", [1, 2])
def test_gpu_check_runs_all_stages_although_one_fails(tmp_path, num_gpus):
    (tmp_path / "benchmarks").mkdir()
    check = shutil.copy(ROOT / "benchmarks" / "gpu_check.sh", tmp_path / "benchmarks")
    script(tmp_path / "python3", f'case "$*" in *device_count*) exit {2 - num_gpus} ;; esac')
    script(tmp_path / "timeout", 'echo "$@"; case "$*" in *"training attach") exit 1 ;; esac')
    script(tmp_path / "nvidia-smi", "echo 7.5")
    variables = {"PATH": f"{tmp_path}:/usr/bin:/bin", "OUT": str(tmp_path / "out")}
    assert subprocess.run(["bash", check], env=variables, check=False).returncode == 1
    summary = (tmp_path / "out" / "summary.txt").read_text()
    stages = ["lowrank", "gan", "fit", "test", "bench", "memcheck-lowrank", "memcheck"]
    assert all(f"== {stage}: exit code 0" in summary for stage in stages)
    assert "== attach: exit code 1" in summary
    assert ("== machine: exit code 0" in summary) == (num_gpus == 2)
    sanitized = (tmp_path / "out" / "memcheck-lowrank.txt").read_text().split()
    assert {"compute-sanitizer", "benchmarks.gpu.lowrank_bits"} <= {*sanitized}
