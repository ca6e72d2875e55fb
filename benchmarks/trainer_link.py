"""Steps a second of examples/trainer_gpt2.py over a shaped link, against DDP and a single rank; needs root.

    python -m benchmarks.trainer_link             about fifteen minutes on two cores; downloads distilgpt2

The example runs as it is, with one thread at each rank. Its time is the trainer's own, from the first step to
the last average; bytes are what the link's device has sent at rank 0, the start and TCP's headers included.

A shared machine changes its speed by more than the difference in question, so the single rank and local SGD
take turns of a few seconds. A run is paused only while its link is idle, and its pauses are not counted.
"""

from __future__ import annotations

import io
import math
import os
import re
import signal
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from benchmarks.findings import RESULTS, findings, say
from benchmarks.markdown import heading, table, write_page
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
    steps: int = 100
    """Optimizer steps, each on 256 tokens a rank."""
    ddp_steps: int = 2
    """Those of DDP, which take half a minute each."""
    turn_s: float = 4.0
    """Least seconds of a turn."""
    out: Path = RESULTS / "trainer_link.json"
    """Where results go; the table is written beside it."""


class Printed(io.StringIO):
    """What ranks print, and when the trainer printed its summary."""

    end_s = math.nan

    def write(self, text: str) -> int:
        if "train_runtime" in text:
            self.end_s = time.monotonic()
        return super().write(text)


class Run(Ranks):
    """One run of the example, which waits between its turns."""

    def __init__(self, way: str, link: str, steps: int, stack: ExitStack) -> None:
        self.way, self._steps, self._printed = way, steps, Printed()
        out = stack.enter_context(tempfile.TemporaryDirectory())
        bed = stack.enter_context(bed_of(*((LOOPBACK, 1) if way == ALONE else (link, 2))))
        command = [
            sys.executable,
            str(EXAMPLE),
            f"--steps={steps}",
            f"--out={out}",
            *["--ddp"] * (way == DDP),
        ]
        super().__init__(bed, command, environment={"HF_HUB_OFFLINE": "1"}, output=self._printed)
        self._turns: list[tuple[float, float]] = []
        stack.enter_context(self)
        self._signal(signal.SIGSTOP)

    def _signal(self, number: int) -> None:
        for process in self._processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, number)

    def _nbytes(self) -> int:
        return self._bed.counters(0).sent_bytes if isinstance(self._bed, Testbed) else 0

    def turn(self, seconds: float) -> bool:
        """Runs for ``seconds``, and then until the link is idle; returns whether the run goes on."""
        start_s, before = time.monotonic(), -1
        self._signal(signal.SIGCONT)
        time.sleep(seconds)
        while before != (before := self._nbytes()):
            time.sleep(0.3)
        goes_on = self.poll() is None
        self._signal(signal.SIGSTOP)
        self._turns.append((start_s, time.monotonic()))
        return goes_on

    def record(self) -> dict[str, float | str]:
        """Returns the steps a second within its turns, and the bytes."""
        found = re.search(r"([\d.]+) steps a second", self._printed.getvalue())
        if found is None:
            raise SystemExit(f"{MODULE}: {self.way} has failed:\n{self._printed.getvalue()[-3000:]}")
        end_s = self._printed.end_s
        start_s = end_s - self._steps / float(found[1])
        seconds = sum(max(0.0, min(last, end_s) - max(first, start_s)) for first, last in self._turns)
        return {
            "way": self.way,
            "steps": self._steps,
            "rate": self._steps / seconds,
            "nbytes": self._nbytes(),
        }


def main() -> int:
    import tyro
    from transformers import AutoModelForCausalLM, AutoTokenizer

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    end_on_sigterm()
    for kind in (AutoTokenizer, AutoModelForCausalLM):  # the namespaces have no way out
        kind.from_pretrained("distilbert/distilgpt2")
    with findings(MODULE, config.out) as found:
        for ways, steps in (((ALONE, LOCAL), config.steps), ((DDP,), config.ddp_steps)):
            say(" and ".join(ways))
            with ExitStack() as stack:
                going = runs = [Run(way, config.link, steps, stack) for way in ways]
                while going:
                    going = [each for each in going if each.turn(config.turn_s)]
                found.records += [each.record() for each in runs]
    rows = []
    for each in found.records:
        rate, share = each["rate"], each["rate"] / found.records[0]["rate"]
        rows.append(
            [each["way"], str(each["steps"]), f"{rate:.3f}", f"{share:.2f}", f"{each['nbytes'] / 1e6:,.0f}"]
        )
    text = table(("way", "steps", "steps a second", "of one rank's", "MB sent"), rows, left=1)
    print(heading(found), text, sep="\n\n")
    write_page(config.out, f"distilgpt2 under transformers.Trainer over {config.link}", heading(found), text)
    return 0 if found.complete else 1


if __name__ == "__main__":
    sys.exit(main())
