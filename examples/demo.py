"""`make demo`: runs dcgan_sites.py at each site alone and at all sites, over links whose rate changes.

    python examples/demo.py

The method is AC-GAN with its pipeline. The links need no root: each process delays what it sends through gloo
by the time that its bytes would take, and by the distance. dance is not told, and has to measure both.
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
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import redirect_stdout
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import dance
from dance.base.launch import launch

EXAMPLE = Path(__file__).with_name("dcgan_sites.py")
SITES = (0, 1, 2)
# Mbit/s, and ms of round trip, for equal shares of the steps.
LINKS = ((2.0, 100), (40.0, 0), (0.4, 0))
MIN_SLEEP_S = 1e-4  # waking a thread takes longer than this
STEPS_PER_EPOCH = 11


class DelayedSend:
    """Stands in for gloo's handle of a send that begins at ``due_s``."""

    def __init__(self, start: Callable[[], dist.Work], due_s: float) -> None:
        self.due_s = due_s
        self._start = start
        self._work: Future[dist.Work] = Future()

    @property
    def has_started(self) -> bool:
        return self._work.done()

    def start(self) -> None:
        try:
            self._work.set_result(self._start())
        except RuntimeError as error:
            self._work.set_exception(error)

    def wait(self, *timeout: timedelta) -> bool:
        return self._work.result().wait(*timeout)


class Link:
    """The queue of the sends to one peer."""

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[DelayedSend] = queue.SimpleQueue()
        self._free_s = 0.0
        self._last_send: DelayedSend | None = None
        threading.Thread(target=self._transmit, daemon=True).start()

    def schedule(self, start: Callable[[], dist.Work], duration_s: float, delay_s: float) -> DelayedSend:
        now_s = time.monotonic()
        last_send = self._last_send
        self._free_s = max(now_s, self._free_s) + duration_s
        send = DelayedSend(start, due_s=self._free_s + delay_s)
        self._last_send = send
        if send.due_s < now_s + MIN_SLEEP_S and (last_send is None or last_send.has_started):
            send.start()
        else:
            self._queue.put(send)
        return send

    def _transmit(self) -> None:
        while True:
            send = self._queue.get()
            if (delay_s := send.due_s - time.monotonic()) > 0:
                time.sleep(delay_s)
            send.start()


class SlowNetwork:
    """Makes gloo's sends of this process queue up behind a link of ``mbps`` to each peer."""

    def __init__(self) -> None:
        self.mbps, self.round_trip_ms = LINKS[0]
        links: dict[int, Link] = defaultdict(Link)
        lock = threading.Lock()
        original_send = dist.ProcessGroup.send

        def send_later(
            group: dist.ProcessGroup, tensors: list[torch.Tensor], peer: int, tag: int
        ) -> DelayedSend:
            start = partial(original_send, group, tensors, peer, tag)
            duration_s = 8 * tensors[0].nbytes / (1e6 * self.mbps)
            with lock:
                return links[peer].schedule(start, duration_s, delay_s=self.round_trip_ms / 2e3)

        dist.ProcessGroup.send = send_later


def run_example(*arguments: object) -> dict[str, Any]:
    """Runs dcgan_sites.py silently in this process, and returns its variables."""
    sys.argv = [str(EXAMPLE), *map(str, arguments)]
    with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere):
        return runpy.run_path(str(EXAMPLE), run_name="__main__")


def run_rank(out: Path, epochs: int) -> None:
    """Trains together, and notes the link and the codecs before each batch; then trains alone."""
    network = SlowNetwork()
    original_attach = dance.gan.attach
    history = []

    def attach_and_record(
        generator: torch.nn.Module,
        discriminator: torch.nn.Module,
        g_optimizer: torch.optim.Optimizer,
        d_optimizer: torch.optim.Optimizer,
        **options: Any,
    ) -> Any:
        gan = original_attach(generator, discriminator, g_optimizer, d_optimizer, **options)

        def record_step(*_: object) -> None:
            stats = gan.stats()
            phase = len(LINKS) * stats["steps"] // (epochs * STEPS_PER_EPOCH + 1)
            network.mbps, network.round_trip_ms = LINKS[phase]
            history.append({**stats, "true_mbps": network.mbps, "true_round_trip_ms": network.round_trip_ms})
            if gan.is_main and stats["steps"] % 50 == 1:
                bits = stats["links"][1]["coding"]["image"]["bits_per_value"]
                link = f"{network.mbps:g} Mbit/s and {network.round_trip_ms} ms"
                print(
                    f"step {stats['steps']}: {link}, lag {stats['lag']}, samples at {bits:.1f} bits",
                    file=sys.stderr,
                )

        d_optimizer.register_step_post_hook(record_step)
        return gan

    dist.init_process_group("gloo")
    dance.gan.attach = attach_and_record
    gan = run_example("--method", "ac-gan", "--pipeline", "--epochs", epochs, "--out", out / "together.pt")[
        "gan"
    ]
    gan.close()
    (out / f"rank-{gan.rank}.json").write_text(json.dumps(history))
    dist.destroy_process_group()
    dance.gan.attach = original_attach
    os.environ["WORLD_SIZE"] = "1"  # makes the second run train alone
    run_example("--epochs", epochs, "--out", out / f"site-{gan.rank}.pt")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--epochs", type=int, default=42)
    parser.add_argument("--out", type=Path, default=Path("runs/demo"))
    options = parser.parse_args()
    if "RANK" in os.environ:
        return run_rank(options.out, options.epochs)
    options.out.mkdir(parents=True, exist_ok=True)
    print("Three sites with different digits train a DCGAN; then each site trains alone.")
    print("The links are emulated: first slow and distant, then fast and near, then slow and near.")
    path = os.pathsep.join(filter(None, [str(EXAMPLE.parent), os.environ.get("PYTHONPATH")]))
    # `launch` runs this module once per rank, and returns True if Ctrl-C or a signal has ended them.
    if launch("demo", sys.argv[1:], num_processes=len(SITES), environment={"PYTHONPATH": path}):
        sys.exit(130)
    from demo_results import show  # here, so that the ranks do not load matplotlib

    # A run of no epochs only defines the example's data and networks.
    return show(options.out, run_example("--epochs", 0))


if __name__ == "__main__":
    main()
