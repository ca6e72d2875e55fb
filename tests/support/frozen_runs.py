"""Short runs of every algorithm and layout, and what must stay as it is while code changes.

    python tests/support/frozen_runs.py write FILE    before a change of structure
    python tests/support/frozen_runs.py check FILE    after it, on the same machine
    python tests/support/frozen_runs.py bytes         writes tests/golden/runs.json, for a new algorithm

Bytes are the same everywhere, and the last losses and scores nearly so (tests/golden/runs.json); their bits
only on one kind of CPU. So no run uses ``lossless``, whose bytes depend on the weights.
"""

from __future__ import annotations

import hashlib
import json
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

from safetensors.numpy import load_file

from dance.gan import AcganConfig, ExpertsConfig, FlganConfig, GossipganConfig, RunConfig, run

_BASE = RunConfig(
    rounds=12,
    d_nodes=3,
    partition="classes:4",
    links="10mbit,5ms; 0: 50mbit",
    compute="20ms,jitter=0.1",
    simulate=True,
    evaluate_every=0,
    evaluate_images=64,
    checkpoint_every=6,
    g_widths=(16,),
    d_widths=(16,),
    latent=8,
)
_FIGURES = ("d_loss", "g_loss", "variety", "fid", "virtual_s")
_MODEL, _DATA = replace(_BASE, layout="model-parallel"), replace(_BASE, layout="data-parallel")
_OFTEN = AcganConfig(sync_period=2, switch_after=4, switch_above=-1.0)

RUNS = {
    "adaptive, switches": replace(_BASE, acgan=_OFTEN),
    "adaptive, switches to gossip": replace(_BASE, acgan=_OFTEN, codecs={"gossip": "sign"}),
    "hub": replace(_MODEL, conditional=True, acgan=AcganConfig(period=2)),
    "hub, auto": replace(_MODEL, codec="auto"),
    "hub, auto in a time": replace(_MODEL, codec="auto", round_ms=50.0),
    "hub, two generators": replace(_MODEL, g_nodes=2, acgan=AcganConfig(feedback_weights="f2u")),
    "hub, in turn": replace(_MODEL, g_nodes=2, acgan=AcganConfig(attachment="partition", rotate_every=3)),
    "ring, overlap": replace(_MODEL, topology="ring", acgan=AcganConfig(order="overlap")),
    "gradient": replace(_MODEL, acgan=AcganConfig(aggregation="gradient")),
    "low-rank, stacked": replace(_MODEL, stack="on", acgan=AcganConfig(aggregation="low-rank")),
    "models exchanged": replace(_DATA, acgan=AcganConfig(sync_period=3)),
    "generators gossip": replace(_DATA, topology="ring", acgan=AcganConfig(sync_period=3, g_sync="choco")),
    "generators averaged": replace(_DATA, acgan=AcganConfig(g_sync="gradient")),
    "generators averaged exactly": replace(_DATA, acgan=AcganConfig(g_sync="exact")),
    "md-gan": replace(_BASE, algorithm="md-gan", batch_size=100, codecs={"image": "int8", "model": "none"}),
    "md-gan, auto": replace(_BASE, algorithm="md-gan", codec="auto"),
    "fl-gan": replace(
        _BASE, algorithm="fl-gan", batch_size=100, codec="none", flgan=FlganConfig(weights="fegan")
    ),
    "fl-gan, differences": replace(
        _BASE, algorithm="fl-gan", batch_size=100, codec="int4", flgan=FlganConfig(deltas=True)
    ),
    "gossip-gan": replace(
        _BASE,
        algorithm="gossip-gan",
        gossipgan=GossipganConfig(variant="b", period=3),
        codecs={"model": "none"},
    ),
    "experts": replace(_BASE, algorithm="experts", experts=ExpertsConfig(plan="kinds", distil=2)),
    "standalone": replace(_BASE, algorithm="standalone"),
}


def short_run(config: RunConfig) -> dict[str, Any]:
    """Returns bytes by kind of message, the last figures, and a digest of all checkpoints and metrics."""
    with tempfile.TemporaryDirectory() as folder:
        done = run(replace(config, out=folder))
        digest = hashlib.sha256()
        for file in sorted(Path(folder).rglob("*.safetensors")):
            for name, tensor in sorted(load_file(file).items()):
                digest.update(name.encode() + tensor.tobytes())
        rows = [json.loads(line) for line in (Path(folder) / "metrics.jsonl").read_text().splitlines()]
    steady = [{name: value for name, value in row.items() if name != "wall_s"} for row in rows]
    digest.update(json.dumps(steady).encode())
    figures = {name: float(f"{rows[-1][name]:.6g}") for name in _FIGURES}
    return {"bytes": done.summary["bytes_sent_by_kind"], "figures": figures, "digest": digest.hexdigest()}


def main(what: str, file: str = "") -> int:
    found = {name: short_run(config) for name, config in RUNS.items()}
    if what == "bytes":
        kept = {name: {key: each[key] for key in ("bytes", "figures")} for name, each in found.items()}
        lines = [f" {json.dumps(name)}: {json.dumps(each)}" for name, each in kept.items()]
        path = Path(__file__).parents[1] / "golden" / "runs.json"
        path.write_text("{\n" + ",\n".join(lines) + "\n}\n")
        return 0
    if what == "write":
        Path(file).write_text(json.dumps(found, indent=1) + "\n")
        return 0
    before = json.loads(Path(file).read_text())
    changed = [name for name in RUNS if found[name] != before.get(name)]
    print("\n".join(f"changed: {name}" for name in changed) or f"all {len(RUNS)} runs are the same")
    return bool(changed)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
