"""`make demo`: runs dcgan_sites.py at each site alone and at all sites, over a link that slows down midway.

    python examples/demo.py

The slow link needs no root: each process delays what it sends through gloo by the time that its bytes would
take. dance is not told about that, and has to measure it.
"""

from __future__ import annotations

import argparse
import json
import os
import queue
import runpy
import sys
import threading
import time
from concurrent.futures import Future
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import torch

import dance
from dance.base.launch import launch

EXAMPLE = Path(__file__).with_name("dcgan_sites.py")
SITES = (0, 1, 2)
FAST_MBPS = 300.0
SLOW_MBPS = 4.0
STEPS_PER_EPOCH = 11


class SlowLink:
    """Makes gloo's sends of this process queue up behind a link of ``mbps``."""

    def __init__(self) -> None:
        self.mbps, self._queue = FAST_MBPS, queue.SimpleQueue[Any]()
        self._send = torch.distributed.ProcessGroup.send
        torch.distributed.ProcessGroup.send = lambda *arguments: self._later(arguments)
        threading.Thread(target=self._carry, daemon=True).start()

    def _later(self, arguments: tuple[Any, ...]) -> Any:
        self._queue.put((sent := Future[Any](), arguments))
        return argparse.Namespace(wait=lambda *timeout: sent.result().wait(*timeout))

    def _carry(self) -> None:
        while True:
            sent, arguments = self._queue.get()
            time.sleep(8 * arguments[1][0].nbytes / (1e6 * self.mbps))
            try:
                sent.set_result(self._send(*arguments))
            except RuntimeError as error:
                sent.set_exception(error)


def example(*arguments: object) -> dict[str, Any]:
    sys.argv = [str(EXAMPLE), *map(str, arguments)]
    with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere):
        return runpy.run_path(str(EXAMPLE), run_name="__main__")


def at_rank(out: Path, epochs: int) -> None:
    """Trains together, and notes the link and the codecs before each batch; then trains alone."""
    link, attach, history = SlowLink(), dance.gan.attach, []

    def observed(*arguments: Any, **options: Any) -> Any:
        gan = attach(*arguments, **options)

        def note(*_: Any) -> None:
            stats = gan.stats()
            link.mbps = SLOW_MBPS if stats["steps"] >= epochs * STEPS_PER_EPOCH // 2 else FAST_MBPS
            history.append({**stats, "true_mbps": link.mbps})
            if gan.is_main and stats["steps"] % 100 == 1:
                codec = stats["links"][1]["codecs"]["image"].partition(":")[0]
                print(f"step {stats['steps']}: {link.mbps:g} Mbit/s, samples in {codec}", file=sys.stderr)

        arguments[2 if gan.is_main else 3].register_step_post_hook(note)
        return gan

    torch.distributed.init_process_group("gloo")
    dance.gan.attach = observed
    gan = example("--epochs", epochs, "--out", out / "together.pt")["gan"]
    gan.close()
    (out / f"rank-{gan.rank}.json").write_text(json.dumps(history))
    torch.distributed.destroy_process_group()
    dance.gan.attach, os.environ["WORLD_SIZE"] = attach, "1"
    example("--epochs", epochs, "--out", out / f"site-{gan.rank}.pt")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--epochs", type=int, default=80)
    parser.add_argument("--out", type=Path, default=Path("runs/demo"))
    options = parser.parse_args()
    if "RANK" in os.environ:
        return at_rank(options.out, options.epochs)
    options.out.mkdir(parents=True, exist_ok=True)
    print("Three sites with different digits train a DCGAN; then each site trains alone.")
    path = os.pathsep.join(filter(None, [str(EXAMPLE.parent), os.environ.get("PYTHONPATH")]))
    if launch("demo", sys.argv[1:], num_processes=len(SITES), environment={"PYTHONPATH": path}):
        sys.exit(130)
    from demo_results import show

    return show(options.out, example("--epochs", 0))


if __name__ == "__main__":
    main()
