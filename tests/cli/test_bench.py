"""`dance bench`: every case is measured, figures mean what they say, errors are clear; no time is judged."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from python_codecs import Top

import dance
from dance import bench, cli
from dance.bench import BenchConfig, Case, output, roofline
from dance.codecs import CODECS
from dance.errors import UnavailableError

QUICK = BenchConfig(numel=("100", "4Ki"), repetitions=2)


def run_cli(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str, str]:
    code = cli.main(["bench", *arguments])
    shown = capsys.readouterr()
    return code, shown.out, shown.err


def test_every_codec_and_operation_is_measured() -> None:
    threads = dance.info()["threads"]
    seen: list[Case] = []
    run = bench.measure(QUICK, seen.append)
    assert dance.info()["threads"] == threads
    names = {kind.name for kind in CODECS} | {"lossless"}
    assert {result.case.codec.partition(":")[0] for result in run.results} == names | {"-", "lowrank"}
    # Each codec with every operation but mix; these two have one row each.
    assert len(seen) == 2 * ((len(bench.OPERATIONS) - 1) * len(names) + 2)
    assert len(run.results) == len(seen)
    assert not run.not_built
    for result in run.results:
        assert result.gb_s == pytest.approx(4e-9 * result.case.numel / result.median_s)
        assert len(result.rounds_s) == len(result.copies_s) == 2
        entry = result.entry()
        assert entry["memcpy_ratio_min"] <= entry["memcpy_ratio"] <= entry["memcpy_ratio_max"]
        assert entry["min_s"] <= entry["median_s"] <= entry["max_s"]
        bare = [other / own for other, own in zip(result.bare_s, result.rounds_s, strict=True)]
        assert entry["roof_share"] == pytest.approx(sum(bare) / 2)
        reads = [other / own for other, own in zip(result.reads_s, result.rounds_s, strict=False)]
        assert entry["read_ratio"] == (
            pytest.approx(sum(reads) / 2) if entry["operation"] == "encode" else None
        )
    json.dumps(output.report(QUICK, run), allow_nan=False)


@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_input_of_16_bits(dtype: Any) -> None:
    if dtype == "bfloat16":
        pytest.importorskip("torch")
    run = bench.measure(BenchConfig(codec=("int8", "topk"), numel=("4Ki",), repetitions=1, dtype=dtype))
    assert not run.not_built
    assert len(run.results) == 2 * (len(bench.OPERATIONS) - 1) + 1
    moved = {(r.case.codec, r.case.operation): r.bytes_moved for r in run.results}
    assert moved["-", "mix"] == 8
    assert moved["int8:block=256", "decode"] == pytest.approx(2 + 1 + 4 / 256 + 64 / 4096)
    assert all(r.gb_s == pytest.approx(2e-9 * 4096 / r.median_s) for r in run.results)


def test_bytes_and_error_are_those_of_the_packet() -> None:
    codecs = ("int8", "topk:ratio=0.1", "none")
    config = BenchConfig(codec=codecs, operation=("encode", "decode"), numel=("1000",), repetitions=1)
    x = np.random.default_rng(0).standard_normal(1000, dtype=np.float32)
    for result in bench.measure(config).results:
        packet = dance.encode(x, result.case.codec)
        assert result.bytes_per_element == packet.nbytes / 1000
        if result.case.operation == "encode":
            error = np.linalg.norm(dance.decode(packet) - x) / np.linalg.norm(x)
            assert result.relative_error == pytest.approx(error, rel=1e-5)
        else:
            assert result.relative_error is None


@pytest.mark.parametrize("operation", [o for o in bench.OPERATIONS if not o.startswith("reduce")])
def test_work_does_what_its_name_says(operation: str) -> None:
    bed = bench.Bed(bench.CpuMachine(), 777)
    state, target = bed.state.copy(), bed.target.copy()
    work = bed.work(Case(codec="int8", operation=operation, numel=777))
    work.call()
    stateful = operation in ("encode_feedback", "encode_difference")
    assert (work.before is not None) == (stateful or operation == "mix")
    assert (bed.state != state).any() == stateful
    assert (bed.target != target).any() == (operation in ("decode", "decode_add", "mix"))
    bed.reset()
    assert (bed.state == state).all()


def test_sums_take_an_uncompressed_share_as_collectives_do() -> None:
    bed = bench.Bed(bench.CpuMachine(), 777)
    received = dance.decode(dance.encode(bed.x, "int4"))
    total = received + bed.x + received + received
    bed.work(Case(codec="int4", operation="reduce_scatter", numel=777)).call()
    assert np.array_equal(bed.target, total)
    packet = bed.work(Case(codec="int4", operation="reduce", numel=777)).call()
    assert np.array_equal(packet.payload, dance.encode(total, "int4").payload)


@pytest.mark.parametrize("dtype", ["float32", "float16", "bfloat16"])
def test_arrays_of_every_dtype(dtype: str) -> None:
    if dtype == "bfloat16":
        pytest.importorskip("torch")
    machine = bench.CpuMachine()
    values = np.random.default_rng(2).standard_normal(33, dtype=np.float32)
    array, target = machine.array(values, dtype), machine.array(np.zeros(33, np.float32), dtype)
    assert array.nbytes == 33 * roofline.element_nbytes(dtype)
    machine.copy(array, target)()
    assert np.allclose(machine.host(target), values, rtol=1e-2)
    assert (machine.host(target) == machine.host(array)).all()


@pytest.mark.parametrize(
    ("operation", "arrays", "packets"),
    [
        ("encode", 1, 1),
        ("encode_feedback", 3, 1),
        ("encode_difference", 3, 1),
        ("decode", 1, 1),
        ("decode_add", 2, 1),
        ("reduce", 1, 4),
        ("reduce_scatter", 2, 3),
        ("mix", 4, 0),
    ],
)
def test_the_bare_pass_moves_each_array_once(operation: str, arrays: int, packets: int) -> None:
    bed = bench.Bed(bench.CpuMachine(), 1024)
    x, state, target = bed.x.copy(), bed.state.copy(), bed.target.copy()
    work, moved = bed.bare_pass(Case(codec="int8", operation=operation, numel=1024))
    work.call()
    assert moved == arrays * 4096 + packets * (64 + 1024 + 16)
    assert (bed.x == x).all()
    assert (bed.state != state).any() == operation.startswith("encode_")
    writes_target = operation in ("decode", "reduce_scatter", "mix")
    assert operation == "decode_add" or (bed.target != target).any() == writes_target
    assert np.isfinite(bed.target).all()


def test_seconds_runs_what_comes_before_every_call() -> None:
    events: list[str] = []
    work = roofline.TimedCall(call=lambda: events.append("call"), before=lambda: events.append("before"))
    bench.CpuMachine().seconds(work, 1)
    assert events == ["before", "call"]
    events.clear()
    bench.CpuMachine().seconds(work, 3)
    assert events == ["call", *["before", "call"] * 3]


def test_threads_of_the_bare_pass_cover_the_array() -> None:
    machine = bench.CpuMachine(3)
    read, written = np.ones(1 << 20, np.float32), np.zeros(1 << 20, np.float32)
    machine.bare_pass([read], written, update=True)()
    machine.close()
    assert (written == 1).all()


@pytest.mark.parametrize(("text", "numel"), [("1", 1), ("4096", 4096), ("64Ki", 65536), ("1Mi", 1 << 20)])
def test_sizes(text: str, numel: int) -> None:
    assert bench.elements(text) == numel
    assert bench.elements(bench.sized(numel)) == numel


@pytest.mark.parametrize(
    ("config", "message"),
    [
        (BenchConfig(numel=("0",)), "1 to 1Gi elements"),
        (BenchConfig(numel=("-4",)), "1 to 1Gi elements"),
        (BenchConfig(numel=("many",)), "'many'"),
        (BenchConfig(numel=("2Gi",)), "1 to 1Gi elements"),
        (BenchConfig(numel=()), "nothing to measure"),
        (BenchConfig(codec=("int9",)), "unknown codec"),
        (BenchConfig(operation=("squeeze",)), "unknown operation 'squeeze'"),
        (BenchConfig(repetitions=0), "at least 1"),
        (BenchConfig(threads=0), "at least 1"),
    ],
)
def test_errors(config: BenchConfig, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        bench.measure(config)


def test_what_is_not_built_is_named_and_the_rest_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise UnavailableError("none of that yet")

    monkeypatch.setattr(dance, "encode_feedback", refuse)
    config = BenchConfig(
        codec=("int8",), operation=("encode", "encode_feedback"), numel=("64",), repetitions=1
    )
    run = bench.measure(config)
    assert [result.case.operation for result in run.results] == ["encode"]
    assert [(case.operation, reason) for case, reason in run.not_built] == [
        ("encode_feedback", "none of that yet")
    ]
    only = BenchConfig(codec=("int8",), operation=("encode_feedback",), numel=("64",), repetitions=1)
    with pytest.raises(UnavailableError, match="none of that yet"):
        bench.measure(only)


@pytest.mark.parametrize("error", [AttributeError, NotImplementedError, TypeError, ValueError])
def test_errors_of_the_program_are_not_taken_for_what_is_not_built(
    error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise error("a mistake")

    monkeypatch.setattr(dance, "encode_feedback", fail)
    config = BenchConfig(
        codec=("int8",), operation=("encode", "encode_feedback"), numel=("64",), repetitions=1
    )
    with pytest.raises(error, match="a mistake"):
        bench.measure(config)


def test_cuda_without_a_gpu_says_what_to_do() -> None:
    if dance.info()["cuda_available"]:
        pytest.skip("this machine has a GPU")
    with pytest.raises(UnavailableError, match="--device cpu"):
        bench.measure(BenchConfig(device="cuda", numel=("1Ki",)))


@pytest.mark.cuda
def test_cuda(capsys: pytest.CaptureFixture[str]) -> None:
    config = BenchConfig(device="cuda", numel=("64Ki",), repetitions=2)
    run = bench.measure(config)
    assert run.peak_gb_s
    for result in run.results:
        assert result.gb_s > 0
        assert len(result.eager_s) == 2
    output.print_table(config, run)
    assert "of the memory's peak" in " ".join(capsys.readouterr().out.split())


def test_cli_takes_lists_and_repeated_flags(capsys: pytest.CaptureFixture[str]) -> None:
    arguments = (
        "--codec int8 --operation=encode --codec sign none --numel 64 --numel 1Ki --repetitions 1 --json"
    )
    code, out, _ = run_cli(capsys, *arguments.split())
    assert code == 0
    report = json.loads(out)
    found = {(entry["codec"], entry["numel"]) for entry in report["results"]}
    assert found == {(codec, n) for codec in ("int8:block=256", "sign:block=256", "none") for n in (64, 1024)}
    assert {entry["operation"] for entry in report["results"]} == {"encode"}
    assert [roof["numel"] for roof in report["roof"]] == [64, 1024]
    assert (report["device"], report["dtype"], report["threads"]) == ("cpu", "float32", 1)
    assert report["not_built"] == []


def test_the_tables_end_with_a_summary_that_fits_a_screen(capsys: pytest.CaptureFixture[str]) -> None:
    _, out, _ = run_cli(capsys, "--numel", "1Ki", "4Ki", "--repetitions", "1")
    tables, _, summary = out.partition("Summary in GB/s: 4Ki float32 elements")
    lines = summary.splitlines()
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    rows = {name: cells for name, *cells in map(str.split, lines[1:-1])}
    assert rows.pop("codec") == ["B/elem.", "error", "encode", "encode_feedback", "decode", "reduce", "step"]
    assert [*rows] == [*(kind.name for kind in dance.codecs.CODECS), "lossless", "lowrank"]
    int8_rows = [line.split() for line in tables.rpartition(" int8:block=256 ")[2].splitlines()[1:8]]
    cells = {name: cells for name, *cells in int8_rows}
    speeds = [cells[name][0] for name in ("encode", "encode_feedback", "decode", "reduce")]
    assert rows["int8"] == [*cells["encode"][3:5], *speeds]


def test_the_summary_keeps_codecs_of_one_name_apart(capsys: pytest.CaptureFixture[str]) -> None:
    flags = "--codec int8 int8:block=32 sign --operation decode_add --numel 1Ki --repetitions 1"
    _, out, _ = run_cli(capsys, *flags.split())
    header, *rows = map(str.split, out.splitlines()[-5:-1])
    assert header[-1] == "decode_add"
    assert [row[0] for row in rows] == ["int8:block=256", "int8:block=32", "sign"]


def test_cli_table(capsys: pytest.CaptureFixture[str]) -> None:
    code, out, _ = run_cli(
        capsys, "--codec", "int8", "--numel", "1Ki", "--repetitions", "1", "--threads", "2"
    )
    assert code == 0
    for word in (
        "1Ki float32 elements",
        "2 thread(s)",
        "x bare pass",
        "min..max",
        "x read",
        "int8:block=256",
        "decode_add",
        "mix",
    ):
        assert word in out


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        ("--codec int9", 2, "unknown codec 'int9'"),
        ("--operation squeeze", 2, "unknown operation 'squeeze'"),
        ("--numel lots", 2, "'lots'"),
        ("--threads 0", 2, "bench: --threads: expected at least 1, got 0"),
        ("--repetitions 0", 2, "at least 1"),
    ],
)
def test_cli_errors_name_the_value(
    arguments: str, code: int, words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    got, _, err = run_cli(capsys, *arguments.split())
    assert got == code
    assert words in err
    assert err.count("\n") == 1


def test_cli_refuses_unknown_devices_and_dtypes(capsys: pytest.CaptureFixture[str]) -> None:
    for flag, value, known in (("--device", "tpu", "cuda"), ("--dtype", "int8", "bfloat16")):
        with pytest.raises(SystemExit) as stop:
            cli.main(["bench", flag, value])
        assert stop.value.code == 2
        shown = capsys.readouterr()
        assert value in shown.out + shown.err
        assert known in shown.out + shown.err


def test_help_explains_the_baseline(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as stop:
        cli.main(["bench", "--help"])
    assert stop.value.code == 0
    text = capsys.readouterr().out
    for word in ("bare pass", "compute nothing", "--peers", "examples"):
        assert word in text


def test_peers_need_the_source_tree(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(bench.timing, "__file__", str(tmp_path / "dance" / "bench" / "timing.py"))
    bench.load_peers.cache_clear()
    with pytest.raises(UnavailableError, match="run from the source tree"):
        bench.load_peers()
    bench.load_peers.cache_clear()


def test_peers_stand_beside_the_codec(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("torch")
    peers = bench.load_peers()
    installed = peers.installed
    monkeypatch.setattr(peers, "installed", lambda name: installed(name) if name == "torch" else None)
    config = BenchConfig(
        codec=("int8", "sign:block=64"),
        operation=("encode", "decode_add"),
        numel=("1Ki", "100"),
        repetitions=1,
        peers=True,
    )
    results = bench.measure(config).results
    beside = [r for r in results if r.peer is not None]
    # Peers have blocks of 256 and default options.
    assert {(r.case.codec, r.case.numel) for r in beside} == {("int8:block=256", 1024)}
    prepack = next(r for r in beside if r.peer == "torch embedding_bag_byte_prepack")
    assert prepack.bytes_per_element == (256 + 8) / 256
    assert 0 < prepack.relative_error < 0.01
    in_place = next(r for r in beside if r.peer == "torch, in place" and r.case.operation == "encode")
    own = next(r for r in results if r.peer is None and r.case == in_place.case)
    assert in_place.relative_error == pytest.approx(own.relative_error, rel=0.01)


@pytest.mark.parametrize("operation", ["encode", "encode_feedback"])
@pytest.mark.parametrize(
    ("codec", "name", "other"),
    [
        ("int8", "cupy", "torch, in place"),
        ("sign", "cupy, efsignsgd", "efsignsgd in torch, in place"),
        ("topk:ratio=0.1", "cupy argpartition", "torch.topk"),
    ],
)
def test_the_peers_of_cupy_compute_what_those_of_torch_do(
    codec: str, name: str, other: str, operation: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With NumPy in the place of CuPy, whose functions have its names."""
    torch = pytest.importorskip("torch")
    monkeypatch.setitem(sys.modules, "cupy", np)
    peers = bench.load_peers()
    results = []
    for wanted in (name, other):
        generator = torch.Generator().manual_seed(1)
        x, state = (torch.randn(2048, generator=generator) for _ in range(2))
        arrays = peers.peer.Arrays(
            x=x, state=state, target=x.clone(), codec=dance.codec(codec), threads=1, buffers={}
        )
        (one,) = (p for p in peers.PEERS if (p.name, p.codec, p.operation) == (wanted, codec[:4], operation))
        step = one.make(arrays)
        step.call()
        results.append((state.clone(), step.decoded().clone().reshape(-1)))
    for ours, theirs in zip(*results, strict=True):
        # Means are sums of 256 in another order: a few units in the last place.
        torch.testing.assert_close(ours, theirs, rtol=1e-6, atol=1e-6)


def test_the_cases_of_ac_gan_have_the_codecs_of_its_messages(capsys):
    pytest.importorskip("torch")
    from dance.gan.attached.base.codecs import GOSSIP_CODEC, LIMITS

    code, out, _ = run_cli(capsys, "--ac-gan", "dcgan", "--repetitions", "1", "--json")
    codecs = LIMITS["image"].safe, LIMITS["feedback"].safe, GOSSIP_CODEC
    assert code == 0
    assert {row["codec"] for row in json.loads(out)["results"]} == {"-", *map(str, map(dance.codec, codecs))}
    assert "leave out --codec" in run_cli(capsys, "--ac-gan", "dcgan", "--codec", "int8")[2]
    assert not BenchConfig(device="cuda", ac_gan=("dcgan",)).includes_llama


def test_the_peer_of_mix_moves_halfway_by_the_difference():
    pytest.importorskip("torch")
    bed = bench.Bed(bench.CpuMachine(), 100)
    (peer,) = bench.load_peers().prepared("-", "mix", bed, only="torch, in place")
    peer.work.before()
    peer.work.call()
    # Each side rounds twice, by at most 2^-22 for values below 8.
    np.testing.assert_allclose(bed.target, bed.other + 0.5 * (bed.other - bed.x), rtol=0, atol=2**-20)


def test_without_peers_the_table_says_why(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(bench.load_peers(), "installed", lambda name: None)
    arguments = "--peers --codec int8 --operation encode --numel 1Ki --repetitions 1"
    _, out, _ = run_cli(capsys, *arguments.split())
    assert "no peers: they need torch" in out


def test_every_peer_stands_for_an_operation_and_a_codec_of_ours() -> None:
    peers = bench.load_peers()
    designed = {"none", "fp16", "bf16", "fp8", "mxfp8", "mxfp4", "int8", "int4", "int2", "qsgd", "sign"}
    designed |= {"int16", "ternary", "topk", "randk", "threshold", "dgc", "eden", "-"}
    for peer in peers.PEERS:
        assert peer.operation in bench.OPERATIONS
        assert peer.codec in designed
        assert peer.package == "torch.compile" or peer.package in peers.PACKAGES
    keys = [(peer.name, peer.codec, peer.operation) for peer in peers.PEERS]
    assert len(keys) == len(set(keys))


def test_images_have_their_own_cases(capsys):
    pytest.importorskip("torch")
    code, shown, _ = run_cli(capsys, "--images", "--repetitions", "1")
    assert code == 0
    assert "cosine, step 0.4, channels_last" in shown
    assert "topk" not in shown
    code, _, error = run_cli(capsys, "--images", "--codec", "int8")
    assert code != 0
    assert "leave out --codec" in error


def test_run_takes_single_values_and_prints_a_table() -> None:
    result = dance.bench.run("int8", numel=4096, operation="encode", repetitions=1)
    header, line = str(result).splitlines()
    assert header.split()[:4] == ["codec", "operation", "elements", "GB/s"]
    name, operation, size, speed, _, nbytes, _ = line.split()
    assert (name, operation, size) == ("int8:block=256", "encode", "4Ki")
    assert nbytes == f"{(64 + 4096 + 4 * 16) / 4096:.3f}"  # header, codes and scales
    assert speed == f"{result.rows[0]['gb_s']:.2f}"


def test_run_takes_lists_objects_and_a_codec_in_python() -> None:
    torch = pytest.importorskip("torch")
    options = {"device": torch.device("cpu"), "dtype": torch.bfloat16, "repetitions": 1}
    rows = dance.bench.run([Top(0.5), dance.codec("sign")], numel=[64, "1Ki"], **options).rows
    assert {(row["codec"], row["numel"]) for row in rows} == {
        (codec, numel) for codec in ("Top:ratio=0.5", "sign:block=256") for numel in (64, 1024)
    }
    assert rows[0]["bytes_per_element"] == (64 + len(":ratio=0.5\n") + 32 * 8) / 64


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"numel": 1.5}, "expected 1 to 1Gi elements"),
        ({"device": "tpu"}, "expected cpu or cuda, got 'tpu'"),
        ({"dtype": "int8"}, "expected dtype float32"),
        ({"operation": "zip"}, "unknown operation 'zip'"),
    ],
)
def test_run_names_a_wrong_argument(options: dict[str, object], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        dance.bench.run("int8", **options)
