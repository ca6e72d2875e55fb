"""The quick form of `benchmarks.sites.behind_nat`: a hub with one open port, and two sites behind NAT."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from benchmarks.sites import behind_nat
from benchmarks.testbed.namespaces import NatTestbed

pytestmark = [pytest.mark.shaped, pytest.mark.processes, pytest.mark.slow]


@pytest.fixture(scope="module", autouse=True)
def _available() -> None:
    pytest.importorskip("asyncssh")
    if reason := behind_nat.unavailable():
        pytest.skip(reason)


def test_any_program_runs_with_a_site_of_two_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SITES_ARE_APART", "1")
    programs = str(Path(__file__).with_name("joined_programs.py"))
    with behind_nat.running(NatTestbed(3, rate_mbps=100.0), [programs, "0"], ranks=2) as run:
        run.finish()
        places = [json.loads((run.folder / f"{rank}.json").read_text()) for rank in range(4)]
    assert places == [[0, 0, 1], [1, 0, 2], [1, 1, 2], [2, 0, 1]]


def test_local_sgd_averages_at_the_hub_and_survives_a_site_and_the_hub() -> None:
    numel, everyone = 1_000_000, (0, 1, 2)
    program = [behind_nat.PROGRAM, "train", str(numel), "100000", "0.1"]
    with behind_nat.running(bed := NatTestbed(3, rate_mbps=100.0), program) as run:
        run.until_round(everyone, 0.0)
        first, before = run.told(1)[-1]["round"], bed.counters(1)
        run.until_round(everyone, time.time(), rounds=12)
        sent, rounds = (bed.counters(1) - before).sent_bytes, run.told(1)[-1]["round"] - first
        assert sent / rounds < 1.25 * numel  # a byte an element; shards at all ranks would take 4 / 3
        run.kill(2)
        run.until_round((0, 1), time.time())
        assert "node 2 (site-2) is lost" in run.log(0)
        run.start(2)
        run.until_round(everyone, time.time())
        last = run.told(1)[-1]["round"]  # the hub may be a round ahead, which dies with it
        run.kill(0)
        run.start(0)
        run.until_round(everyone, since_s := time.time())
        assert run.told(0, since_s)[0]["round"] > last
        assert run.agree()


DISTANT_PROGRAM = """
import subprocess, torch.distributed as dist, dance.distributed as dd
dist.init_process_group("gloo")
print("round trip", dd.stats()["round_trip_s"], subprocess.getoutput("ss -tin dst 10.77.0.0/24"))
dist.barrier()
"""


def test_a_distant_tunnel_without_loss_stays_as_it_is_and_tells_its_round_trip(tmp_path: Path) -> None:
    program = tmp_path / "distant.py"
    program.write_text(DISTANT_PROGRAM)
    with behind_nat.running(NatTestbed(2, rate_mbps=100.0, delay_s=0.01), [str(program)]) as run:
        run.finish()
        for node in (0, 1):
            output = run.log(node).partition("round trip")[2]
            assert float(output.split()[0]) >= 0.02
            assert (output.count(" bbr "), output.count(" cubic ")) == (0, 2)
