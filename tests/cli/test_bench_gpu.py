"""`dance bench --device cuda`, `dance info` and the notebook, on a simulated GPU with a mock nvidia-smi."""

from __future__ import annotations

import io
import json
import os
import sys
import tarfile
import zipfile
from contextlib import redirect_stderr, redirect_stdout
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

import pytest
import simulated_gpu
import torch
from processes import run_ranks

import dance
from benchmarks.gpu import report as gpu_report
from dance import bench, cli
from dance.bench import suite
from dance.bench.roofline import TimedCall
from dance.cli import measuring
from dance.cli.parsing import parse
from dance.codecs import _native
from dance.gan import FitConfig

pytestmark = [pytest.mark.processes, pytest.mark.slow]
ROOT = simulated_gpu.ROOT
NUMEL = 4096
BENCH = f"bench --device cuda --repetitions 1 --numel {NUMEL}"
# What nvidia-smi answers to a query of clocks, and the clocks that are expected in the report.
BUSY = {"sm_mhz": 1590, "max_sm_mhz": 1590, "memory_mhz": 5000, "max_memory_mhz": 5001, "throttled": []}
DRIVERS = {
    "idle bit": ("echo 1590, 1590, 5000, 5001, 0x0000000000000001", BUSY),
    "hot": (
        "echo 585, 1590, 5000, 5001, 0x0000000000000024",
        BUSY | {"sm_mhz": 585, "throttled": ["power limit", "temperature"]},
    ),
    "old": ('case "$2" in *event*) exit 2 ;; esac; echo 1590, 1590, 5000, 5001, 0x0', BUSY),
    "virtual": ("echo '[N/A], [N/A], [N/A], [N/A], [N/A]'", dict.fromkeys(BUSY)),
    "broken": ("echo 'Failed to initialize NVML'; exit 18", None),
    "absent": (None, None),
}


def command(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def nvidia_smi(folder, clocks):
    text = f"""[ $# -gt 0 ] || exit 0
[ "$1" = --id=GPU-0000-0 ] || exit 6
case "$2" in *driver_version) echo 550.54.15; exit ;; esac
{clocks}"""
    command(folder / "nvidia-smi", text)


def dance_command(text):
    with redirect_stdout(io.StringIO()) as out, redirect_stderr(out):
        return cli.main(text.split()), out.getvalue()


def cycles():
    """Returns for each operation the events of its first timing: resets, and the arrays of each call."""
    found = {}

    def record(self, work, calls, plain=bench.CudaMachine.seconds):
        events.clear()
        seconds = plain(self, work, calls)
        if any(each != "reset" for each in events):
            found.setdefault(operation, [*events])
        return seconds

    def noted(*arguments, **options):
        given = [*arguments[0]] if name == "reduce" else [*arguments]
        arrays = [getattr(each, "payload", each) for each in (*given, options.get("out"))]
        events.append([(each.data_ptr(), each.nbytes) for each in arrays if isinstance(each, torch.Tensor)])
        return function(*arguments, **options)

    for operation in bench.OPERATIONS:
        name, events = operation.removesuffix("_add").removesuffix("_scatter"), []
        function = getattr(dance, name)
        with (
            mock.patch.object(dance, name, noted),
            mock.patch.object(bench.CudaMachine, "seconds", record),
            mock.patch.object(bench.Bed, "reset", lambda _, events=events: events.append("reset")),
        ):
            dance_command(f"{BENCH} --codec sign --operation {operation}")
    return found


def bench_with_errors():
    """One codec and the Llama raise. Returns the table, the JSON, and the differences of the report."""

    def encode(x, codec, *arguments, plain=dance.encode, **options):
        if dance.codec(codec).name == "sign":
            raise ValueError("a wrong flag")
        return plain(x, codec, *arguments, **options)

    words = f"{BENCH} --codec sign int8 --operation encode"
    with (
        mock.patch.object(dance, "encode", encode),
        mock.patch.object(bench.BenchConfig, "includes_llama", new=True),
        mock.patch.object(suite, "measure_llama", side_effect=RuntimeError("CUDA error")),
    ):
        with redirect_stdout(io.StringIO()) as table, pytest.raises(RuntimeError):
            measuring.run_bench(words.split()[1:])
        return (
            table.getvalue(),
            json.loads(dance_command(f"{words} --json")[1]),
            gpu_report.differences([100]),
        )


def observe(rank):
    simulated_gpu.start(simulated_gpu.build())
    dance.bench.roofline._WARM_UP_S = 0.0
    found = {}
    with TemporaryDirectory() as folder, mock.patch.dict(os.environ, PATH=folder, COLUMNS="200"):
        for name, (answer, _) in DRIVERS.items():
            Path(folder, "nvidia-smi").unlink(missing_ok=True)
            if answer:
                nvidia_smi(Path(folder), answer)
            words = f"{BENCH} --codec int8 --operation encode"
            found[name] = json.loads(dance_command(f"{words} --json")[1]), dance_command(words)[1]
        words = f"{BENCH} --codec int8 lossless threshold:value=2 --operation encode --peers"
        found["waits"] = json.loads(dance_command(f"{words} --json")[1]), dance_command(words)[1]
        found["failed captures"] = simulated_gpu.CAPTURES.failed
        words = f"{BENCH} --codec int8 topk:ratio=0.001 --operation decode_add"
        found["cached"] = json.loads(dance_command(f"{words} --json")[1]), dance_command(words)[1]
        found["cycles"] = cycles()
        found["lowrank"] = json.loads(dance_command(f"{BENCH} --codec lowrank --operation encode --json")[1])
        found["errors"] = bench_with_errors()

        def spoilt(packet, decode=dance.decode, **options):
            out = decode(packet, **options)
            return out.add_(1.0) if out.is_cuda and packet.codec.name == "fp16" and not options else out

        with mock.patch.object(dance, "decode", spoilt):
            found["spoilt"] = gpu_report.differences([100])[1]
    found["info"] = dance_command("info")
    _native._core.cuda_launch_problem = lambda: "this build has no code for this GPU"
    found["no code"] = [*map(dance_command, ("info", "info --json", BENCH))], dance.info()
    return found


@cache
def observed():
    simulated_gpu.require()
    return run_ranks(observe, 1)[0]


@pytest.mark.parametrize("driver", DRIVERS)
def test_results_name_the_gpu_its_driver_and_its_clocks(driver):
    (report, table), clocks = observed()[driver], DRIVERS[driver][1]
    gpu, [row] = report["gpu"], report["results"]
    assert (gpu["name"], gpu["capability"], gpu["l2_nbytes"]) == ("simulated", "9.0", simulated_gpu.L2_NBYTES)
    assert (gpu["torch"], gpu["dance"]) == (torch.__version__, dance.__version__)
    assert gpu["driver"] == (None if driver == "absent" else "550.54.15")
    assert row["clocks"] == clocks
    assert f"driver {gpu['driver'] or 'unknown'}" in table
    assert ("throttled" in table) == ("585 of 1590 MHz" in table) == (driver == "hot")
    assert ("nvidia-smi did not answer" in table) == (clocks is None)


def test_calls_that_wait_are_marked_eager_and_never_captured():
    report, table = observed()["waits"]
    timing = {(row["codec"].partition(":")[0], row["peer"]): row["timing"] for row in report["results"]}
    assert timing["int8", None] == timing["int8", "torch, in place"] == "graph"
    assert timing["lossless", None] == "graph"
    assert timing["threshold", "torch mask and nonzero"] == "eager"
    marked = [line for line in table.splitlines() if line.rstrip().endswith(" eager")]
    assert len(marked) == [*timing.values()].count("eager")
    assert all(bool(row["eager_reason"]) == (row["timing"] == "eager") for row in report["results"])
    assert "graph: timed by replays" in table
    assert observed()["failed captures"] == 0


def capture_foreign_calls(_):
    simulated_gpu.start(simulated_gpu.build())
    machine = bench.CudaMachine()
    was_captured = []
    work = TimedCall(call=lambda: was_captured.append(simulated_gpu.CAPTURES.is_underway))
    waiting = TimedCall.in_turn([work, TimedCall(call=work.call, waits=True)])
    assert machine.recorded(waiting, 1) is None
    assert (machine.capture_problem, was_captured) == ("it waits for the GPU", [])

    cupy = mock.MagicMock()
    del cupy.cuda.ExternalStream
    with (
        mock.patch.dict("sys.modules", cupy=cupy),
        mock.patch("torch.cuda.graph", wraps=torch.cuda.graph) as graph,
    ):
        assert machine.recorded(work, 1) is not None
    assert machine.capture_problem is None
    assert graph.call_args.kwargs["capture_error_mode"] == "relaxed"
    [stream] = cupy.cuda.Stream.from_external.call_args.args
    assert stream.__cuda_stream__() == (0, graph.call_args.kwargs["stream"].cuda_stream)


def test_a_peer_may_allocate_in_a_capture_and_is_not_captured_if_it_waits():
    simulated_gpu.require()
    run_ranks(capture_foreign_calls, 1)


def test_lowrank_is_timed_eagerly_because_it_pins_memory():
    assert [row["timing"] for row in observed()["lowrank"]["results"]] == ["eager"]


def test_an_error_in_a_row_or_in_the_llama_loses_no_other_result():
    table, report, _ = observed()["errors"]
    *_, row, _, last_line = table.splitlines()
    assert row.startswith("int8")
    assert last_line.startswith("Missing rows: 1 failed")
    assert [row["codec"] for row in report["results"]] == ["int8:block=256"]
    assert [row["reason"] for row in report["failed"]] == ["a wrong flag"]
    assert report["llama"] == {"failed": "CUDA error"}


def test_a_codec_that_raises_is_listed_and_the_others_are_still_compared():
    *_, (num_comparisons, failures) = observed()["errors"]
    names = [dance.codec(example).name for kind in dance.codecs.CODECS for example in kind.examples]
    num_dtypes = 3
    num_broken_cases = num_dtypes * names.count("sign")
    num_working_cases = num_dtypes * len(names) - num_broken_cases
    outputs_per_case = 6  # those of `gpu_report.outputs`; a broken case counts once

    assert len(failures) == num_broken_cases
    assert all(each.startswith("ValueError('a wrong flag'), `sign") for each in failures)
    assert num_comparisons == outputs_per_case * num_working_cases + num_broken_cases


@pytest.mark.parametrize("operation", bench.OPERATIONS)
def test_calls_cycle_through_four_times_the_l2_cache(operation):
    events = observed()["cycles"][operation]
    calls = [each for each in events if each != "reset"]
    arrays = [array for each in calls for array in each]
    assert len(arrays) == len({*arrays})
    assert sum(nbytes for _, nbytes in arrays) >= 0.85 * 4 * simulated_gpu.L2_NBYTES  # without the headers
    assert len(calls) * 4 * NUMEL == 4 * simulated_gpu.L2_NBYTES
    resets = len(calls) * operation.startswith("encode_")
    assert events == ["reset"] * resets + calls  # a reset just before a call would warm its residual


def test_a_row_that_touches_too_little_memory_is_marked():
    report, table = observed()["cached"]
    assert [row["may_be_cached"] for row in report["results"]] == [False, True]
    assert report["results"][0]["cycled_nbytes"] == 4 * simulated_gpu.L2_NBYTES
    assert "cached: the calls touch less" in table


def bench_on_small_card(_):
    """The card has 64 times its L2 cache, as 4 GB beside 64 MB. The large size fits nowhere."""
    simulated_gpu.start(simulated_gpu.build())
    simulated_gpu.MEMORY_NBYTES = 64 * simulated_gpu.L2_NBYTES
    dance.bench.roofline._WARM_UP_S = 0.0

    def check_memory(_):
        if torch.cuda.mem_get_info()[0] < 0:
            raise torch.OutOfMemoryError

    with mock.patch.object(bench.CudaMachine, "warm_up", check_memory):
        flags = "1Mi 8Ki --codec threshold:value=2.5758 --operation reduce"
        return json.loads(dance_command(f"{BENCH} {flags} --json")[1])


def test_cycles_fit_the_free_memory_and_a_failed_row_leaves_the_others():
    simulated_gpu.require()
    [report] = run_ranks(bench_on_small_card, 1)
    assert [row["numel"] for row in report["results"]] == [NUMEL, 8192]
    [failed] = report["failed"]
    assert failed["numel"] == 1 << 20
    assert "smaller --numel" in failed["reason"]


def time_a_small_llama(_):
    """Returns the outputs with much memory, with too little for the whole model, and with none to spare."""
    from dance.bench import llama

    simulated_gpu.start(simulated_gpu.build())
    dance.bench.roofline._WARM_UP_S = 0.0
    llama.LLAMA_1B = llama.Llama(width=64, key_width=16, hidden_width=256, vocabulary=4096)
    llama.TOKENS = 8
    words = "bench --device cuda --repetitions 1 --llama"
    outputs = [dance_command(f"{words} --json")]
    for simulated_gpu.MEMORY_NBYTES in (1 << 22, 1 << 10):
        outputs.append(dance_command(words))
    return outputs, simulated_gpu.faults()


def test_a_llama_step_is_timed_on_the_part_that_fits():
    simulated_gpu.require()
    [([(_, whole), (_, part), (status, none)], faults)] = run_ranks(time_a_small_llama, 1)
    times = json.loads(whole)["llama"]
    assert times["numel"] == 4096 * 64 + 16 * 64 * (2 + 2 * 64 + 2 * 16 + 3 * 256) + 64
    assert times["divisor"] == 1
    assert 8 * times["packet_nbytes"] / times["numel"] == pytest.approx(0.25, rel=0.2)  # few directions
    assert "held 1/4 of the model" in part  # 11 bytes for each of 304,000 weights
    assert status != 0
    assert "end other programs" in none
    assert faults == []


def test_only_a_gpu_without_chosen_cases_gets_the_llama_unasked():
    assert bench.BenchConfig(device="cuda").includes_llama
    assert not bench.BenchConfig(device="cuda", codec=("int8",)).includes_llama
    assert not bench.BenchConfig().includes_llama
    assert "pass --device cuda" in dance_command("bench --llama")[1]


def test_info_and_bench_launch_a_kernel_first():
    assert "CUDA available       yes" in observed()["info"][1]
    (table, as_json, measured), without_launch = observed()["no code"]
    assert "CUDA available       no: this build has no code" in table[1]
    assert not json.loads(as_json[1])["cuda_available"]
    assert measured[0] != 0
    assert "no code for this GPU" in measured[1]
    assert without_launch["cuda_available"]  # in a user's program it must create no context


def test_the_report_finds_wrong_bits():
    assert [each.partition(" of ")[0] for each in observed()["spoilt"]] == ["decode, `fp16`"] * 3


# Stands in for Python in the notebook's commands: pip only takes notes, and the rest has simulated GPUs.
PYTHON = f"""#!{sys.executable}
import runpy, sys
sys.executable = sys.argv[0]
sys.argv = sys.argv[sys.argv.index("-m") + 1:]
if sys.argv[0] == "pip":
    sys.exit(print(*sys.argv))
sys.path[:0] = [".", "{ROOT}/tests/support"]
import numpy, simulated_gpu, simulated_nccl, torch, torch.distributed as dist
simulated_gpu.start(simulated_gpu.build())
simulated_nccl.stand_in()
def init_process_group(backend, plain=dist.init_process_group, **options):
    dist.distributed_c10d._get_object_coll_device = lambda group=None: torch.device("cuda")
    plain(backend.replace("nccl", simulated_nccl.NAME), **options)
dist.init_process_group = init_process_group
which = simulated_gpu.shutil.which  # torch.compile has no GPU to compile for
simulated_gpu.shutil.which = lambda name, **given: which(name, **given) if "sanitizer" in name else None
runpy.run_module(sys.argv[0], run_name="__main__")
"""


def test_the_notebook_writes_a_whole_page_although_a_check_fails(tmp_path, monkeypatch, capsys):
    simulated_gpu.require()
    with tarfile.open(tmp_path / "dance.tar.gz", "w:gz") as archive:
        for path in (ROOT / "pyproject.toml", *(ROOT / "benchmarks").rglob("*.py")):
            archive.add(path, "dance-main" / path.relative_to(ROOT))
    nvidia_smi(tmp_path, DRIVERS["hot"][0])
    command(tmp_path / "compute-sanitizer", 'echo "$@"; echo ========= ERROR SUMMARY: 1 error; exit 9')
    (tmp_path / "python").write_text(PYTHON)
    (tmp_path / "python").chmod(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    monkeypatch.setattr(torch.version, "cuda", "12.8")
    files = mock.Mock(upload=lambda: {"dance.tar.gz": b""})
    monkeypatch.setitem(sys.modules, "google.colab", mock.Mock())
    monkeypatch.setitem(sys.modules, "google.colab.files", files)

    cells, names = json.loads((ROOT / "docs" / "gpu_benchmarks.ipynb").read_text())["cells"], {}
    *first_cells, last_cell, fit_cell = (
        "".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"
    )
    for cell in first_cells:
        exec(cell, names)
    names["OPTIONS"] = ["--numel", str(NUMEL), "--codec", "int8", "sign", "--repetitions", "1"]
    with pytest.raises(RuntimeError, match=r"benchmarks\.gpu\.report .* failed"):
        exec(last_cell, names)

    monkeypatch.setitem(sys.modules, "IPython.display", mock.Mock())
    monkeypatch.setenv("DANCE_DATA", "")
    exec(fit_cell, names | {"run": (run := mock.Mock())})  # test_fit.py trains on the simulated GPU
    assert parse(FitConfig, "dance fit", "", list(run.call_args.args[4:])).device == "cuda"

    printed = capsys.readouterr().out
    assert f"pip install -v -e {tmp_path}/dance-source/dance-main[torch]" in printed
    assert "CUDA available       yes" in printed
    with zipfile.ZipFile(files.download.call_args.args[0]) as sent:
        page, figures = sent.read("gpu_simulated.md").decode(), json.loads(sent.read("gpu_simulated.json"))
    assert page in printed
    assert str(tmp_path) not in page
    results = [check["result"] for check in figures["checks"]]
    assert results == ["passed"] * 6 + ["failed"], printed
    assert "ERROR SUMMARY: 1 error" in page
    assert figures["different"] == []
    assert figures["compared"] == 2 * 3 * 6 * sum(len(kind.examples) for kind in dance.codecs.CODECS)
    for words in ("equal those of the CPU", "driver 550.54.15", "throttled", "**dance**", "torch, in place"):
        assert words in page


def run_pytest_benchmark(_, has_gpu):
    """Returns the exit code, the output and the results of the GPU's cases of int8; then a table of `run`."""
    if has_gpu:
        simulated_gpu.start(simulated_gpu.build())
        dance.bench.roofline._WARM_UP_S = 0.0
    os.environ.update(DANCE_BENCH_NUMEL="512Ki", CUDA_VISIBLE_DEVICES="")
    os.environ.pop("PYTEST_XDIST_WORKER", None)  # in a worker, pytest-benchmark measures nothing
    with TemporaryDirectory() as folder, redirect_stdout(io.StringIO()) as out:
        path = Path(folder, "results.json")
        options = ["-k", "cuda and int8 and not peer", "-rs", f"--benchmark-json={path}"]
        options += ["--benchmark-max-time=0.01", "-p", "no:cacheprovider"]
        code = pytest.main([str(ROOT / "benchmarks/kernels/bench_codecs.py"), *options])
        results = json.loads(path.read_text())["benchmarks"] if has_gpu else []
    table = str(dance.bench.run("int8", numel=NUMEL, device="cuda", repetitions=1)) if has_gpu else ""
    return int(code), out.getvalue(), results, table


def test_pytest_benchmark_and_run_measure_a_gpu():
    simulated_gpu.require()
    [(code, output, results, table)] = run_ranks(run_pytest_benchmark, 1, True)
    assert code == 0, output
    assert len(results) == len(bench.OPERATIONS)  # a copy in place of mix
    assert {each["group"] for each in results} == {"cuda 512Ki int8:block=256"}
    assert all(each["extra_info"]["gb_s"] > 0.0 for each in results)
    assert [line.split()[1] for line in table.splitlines()[1:]] == [
        "encode",
        "encode_feedback",
        "decode",
        "reduce",
    ]


def test_pytest_benchmark_skips_a_missing_gpu():
    [(code, output, _, _)] = run_ranks(run_pytest_benchmark, 1, False)
    assert code == 0, output
    assert "8 skipped" in output
    assert "--device cuda: " in output
