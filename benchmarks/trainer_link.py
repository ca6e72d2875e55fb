"""Steps a second of examples/trainer_gpt2.py over a shaped link, against DDP and a single rank; needs root.

    python -m benchmarks.trainer_link             about seven minutes on two cores; downloads distilgpt2

The example runs as it is, with one thread at each rank. Its time is the trainer's own, from the first step to
the last average; bytes are what the link's device has sent at rank 0, the start and TCP's headers included.
"""

from __future__ import annotations

import io
import re
import statistics
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from benchmarks.findings import RESULTS, findings, say
from benchmarks.markdown import heading, spread, table, write_page
from benchmarks.testbed.namespaces import Testbed
from benchmarks.testbed.ranks import Ranks, end_on_sigterm
from benchmarks.testbed.trial import LOOPBACK, bed_of

MODULE = "benchmarks.trainer_link"
EXAMPLE = Path(__file__).parents[1] / "examples" / "trainer_gpt2.py"
ALONE, LOCAL, DDP = "one rank, no network", "local SGD", "DDP"


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    link: str = "100mbit"
    """Rate of each rank's link in both directions."""
    steps: int = 60
    """Optimizer steps, each on 256 tokens a rank."""
    ddp_steps: int = 2
    """Those of DDP, which take half a minute each."""
    turns: int = 1
    """How often one rank and local SGD take their turns."""
    out: Path = RESULTS / "trainer_link.json"
    """Where results go; the table is written beside it."""


def run(way: str, link: str, steps: int) -> dict[str, float | str]:
    """Returns the steps a second of one run of the example, and its bytes a step."""
    printed = io.StringIO()
    with tempfile.TemporaryDirectory() as out, bed_of(*((LOOPBACK, 1) if way == ALONE else (link, 2))) as bed:
        command = [
            sys.executable,
            str(EXAMPLE),
            f"--steps={steps}",
            f"--out={out}",
            *["--ddp"] * (way == DDP),
        ]
        # The namespaces have no way out; the run of one rank has downloaded the model.
        offline = {} if way == ALONE else {"HF_HUB_OFFLINE": "1"}
        with Ranks(bed, command, environment=offline, output=printed) as ranks:
            status = ranks.wait()
        sent = bed.counters(0).sent_bytes if isinstance(bed, Testbed) else 0
    found = re.search(r"([\d.]+) steps a second", printed.getvalue())
    if status or found is None:
        raise SystemExit(f"{MODULE}: {way} has failed:\n{printed.getvalue()[-3000:]}")
    return {"way": way, "steps": steps, "rate": float(found[1]), "nbytes": sent}


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    end_on_sigterm()
    with findings(MODULE, config.out) as found:
        for way in [*(ALONE, LOCAL) * config.turns, DDP]:
            found.records.append(run(way, config.link, config.ddp_steps if way == DDP else config.steps))
            say(f"{way}: {found.records[-1]['rate']} steps a second")
    rows = []
    for way in found.values("way"):
        own = found.of(way=way)
        shares = [each["rate"] / base["rate"] for each, base in zip(own, found.of(way=ALONE), strict=False)]
        rate, sent = statistics.median(each["rate"] for each in own), own[0]["nbytes"] / 1e6
        rows.append([way, str(own[0]["steps"]), f"{rate:.3f}", spread(shares), f"{sent:,.0f}"])
    text = table(("way", "steps", "steps a second", "of one rank's", "MB sent"), rows, left=1)
    print(heading(found), text, sep="\n\n")
    write_page(config.out, f"distilgpt2 under transformers.Trainer over {config.link}", heading(found), text)
    return 0 if found.complete else 1


if __name__ == "__main__":
    sys.exit(main())
