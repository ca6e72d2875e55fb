"""A follower that joins late over a slow link, while the cable is cut and the web server is restarted.

    sudo python -m benchmarks.patches.late_follower

Node 0 fine-tunes distilgpt2, publishes every step to a folder with the default settings, and serves that
over HTTP. It never waits for the follower at node 1, which begins with zeros. Training ends once the follower
holds the newest version. It needs root, transformers and aiohttp, and downloads the model (350 MB).
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.testbed.namespaces import Testbed, why_unavailable

NAME, PORT = "distilbert/distilgpt2", 8000


def checksum(model: Any) -> str:
    """SHA-256 of the weights in bfloat16, computed without dance."""
    import torch

    found = hashlib.sha256()
    for tensor in model.state_dict().values():
        found.update(tensor.bfloat16().contiguous().view(torch.uint8).numpy())
    return found.hexdigest()


def tell(path: Path, **values: Any) -> None:
    path.with_suffix(".new").write_text(json.dumps(values))
    path.with_suffix(".new").replace(path)


def told(path: Path) -> dict[str, Any]:
    return json.loads(path.read_text()) if path.exists() else {"version": 0}


def train(folder: Path, step_s: float) -> None:
    from pydoc_data.topics import topics

    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    from dance.patches import Publisher

    model = AutoModelForCausalLM.from_pretrained(NAME)
    model.config.save_pretrained(folder)
    tokens = AutoTokenizer.from_pretrained(NAME)(topics["specialnames"], verbose=False).input_ids
    rows, optimizer = (
        torch.tensor(tokens).unfold(0, 16, 16),
        torch.optim.AdamW(model.parameters(), 3e-6, fused=True),
    )
    publisher = Publisher(model, folder / "served", dtype=torch.bfloat16)
    while not (folder / "stop").exists():
        start_s, batch = time.monotonic(), rows[None, publisher.version % len(rows)]
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        tell(folder / "trainer", version=publisher.publish())
        time.sleep(max(0.0, start_s + step_s - time.monotonic()))
    tell(folder / "end", version=publisher.version, checksum=checksum(model))


def serve(folder: Path) -> None:
    from aiohttp import web

    application = web.Application()
    application.router.add_static("/", folder / "served")
    web.run_app(application, port=PORT, print=None)


def follow(folder: Path, url: str) -> None:
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    from dance.patches import Follower

    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(folder), dtype=torch.bfloat16)
    model.to_empty(device="cpu").tie_weights()
    for tensor in model.state_dict().values():
        tensor.zero_()
    follower, pauses = Follower(model, url), []
    while follower.version != told(folder / "end")["version"]:
        time.sleep(0.05)
        try:
            is_ready = follower.prefetch()
        except OSError as error:
            print(f"the follower reports: {error}", file=sys.stderr)
            continue
        if is_ready:
            start_s = time.thread_time()
            follower.apply()
            pauses.append(time.thread_time() - start_s)
            tell(folder / "follower", version=follower.version)
    sizes = {"bytes": follower.bytes_received, "first_s": pauses[0], "last_s": pauses[-1]}
    tell(folder / "follower", version=follower.version, checksum=checksum(model), **sizes)


def measure(bed: Testbed, folder: Path, options: argparse.Namespace, stack: ExitStack) -> bool:
    running: dict[str, subprocess.Popen[bytes]] = {}

    def start(role: str, node: int | None) -> None:
        command = [sys.executable, "-m", __spec__.name, "--role", role, "--folder", str(folder)]
        command += ["--step-s", str(options.step_s), "--url", f"http://{bed.address(0)}:{PORT}"]
        own = {**os.environ, "NO_PROXY": bed.address(0)}
        running[role] = subprocess.Popen(command if node is None else bed.command(node, command), env=own)
        stack.callback(running[role].wait)
        stack.callback(running[role].kill)

    def until(happened: Callable[[], bool], text: str) -> None:
        while not happened():
            if failed := [role for role, process in running.items() if process.poll()]:
                sys.exit(f"the role {failed[0]} has failed")
            time.sleep(0.5)
        versions = (told(folder / name)["version"] for name in ("trainer", "follower"))
        print(
            "{:5.0f} s, versions {} and {}: {}".format(time.monotonic() - start_s, *versions, text),
            flush=True,
        )

    start_s = time.monotonic()
    start("train", None)  # outside of the testbed, to reach the model; it only writes to the folder
    until(lambda: told(folder / "trainer")["version"] >= options.late, "the follower joins")
    full = json.loads((folder / "served" / "versions.json").read_text())["versions"][0]["full"]
    start("serve", 0)
    start("follow", 1)
    until(lambda: bed.counters(1).received_bytes > full / 3, f"the cable is cut for {options.cut_s:g} s")
    bed.plug(1, connected=False)
    time.sleep(options.cut_s)
    bed.plug(1, connected=True)
    until(lambda: bed.counters(1).received_bytes > 2 * full / 3, "the server is killed, and started again")
    running.pop("serve").kill()
    time.sleep(3)
    start("serve", 0)
    until(lambda: told(folder / "follower")["version"] >= told(folder / "trainer")["version"], "caught up")
    (folder / "stop").touch()
    until(lambda: "checksum" in told(folder / "follower"), "the end")
    end, carried = told(folder / "follower"), bed.counters(1).received_bytes
    is_equal = end["checksum"] == told(folder / "end")["checksum"]
    print(f"the weights are {'equal' if is_equal else 'DIFFERENT'}, by SHA-256")
    print(f"a full version has {full / 1e6:.1f} MB, and the follower has applied {end['bytes'] / 1e6:.1f} MB")
    print(
        f"the kernel counts {carried / 1e6:.1f} MB with all headers, {carried / end['bytes']:.2f} times that"
    )
    print(f"CPU time of apply: {end['first_s']:.2f} s the first time, and {end['last_s']:.2f} s the last")
    return bool(is_equal)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--mbps", type=float, default=20.0, help="the rate of the link")
    parser.add_argument("--step-s", type=float, default=5.0, help="the least seconds of a training step")
    parser.add_argument("--late", type=int, default=2, help="versions before the follower starts")
    parser.add_argument("--cut-s", type=float, default=16.0, help="seconds without the cable")
    for flag in ("--role", "--folder", "--url"):
        parser.add_argument(flag, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.role:
        roles = {"train": [train, options.step_s], "serve": [serve], "follow": [follow, options.url]}
        work, *more = roles[options.role]
        work(Path(options.folder), *more)
        return 0
    if reason := why_unavailable():
        sys.exit(reason)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        return int(
            not measure(stack.enter_context(Testbed(2, rate_mbps=options.mbps)), folder, options, stack)
        )


if __name__ == "__main__":
    sys.exit(main())
