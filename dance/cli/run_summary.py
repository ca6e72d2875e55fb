"""Prints the lines with which `dance train` ends: quality, traffic, lost nodes and the next commands.

`summary` is the content of the run's summary.json; which keys it has depends on the data and the algorithm.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dance.base import site_names
from dance.base.write_text import escape_invisible, format_bytes, quote_for_shell
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.output.collapse import remedy
from dance.gan.builtin.output.commands import resume_command

# A class counts as generated if a classifier assigns it more than this share of the samples.
_MIN_CLASS_SHARE = 0.02


def print_summary(summary: Mapping[str, Any], folder: Path, interrupted: bool) -> None:
    """Prints the results of the run in `folder`, and how to resume it if it was interrupted."""
    state = "stopped" if interrupted else "done"
    print(f"\n{state} after {summary['rounds']} rounds, {summary['seconds']:.0f} s of training")
    _print_quality(summary, folder)
    if "epsilon" in summary:
        guarantee = f"epsilon {summary['epsilon']:g}, delta {summary['delta']:g} for each image"
        print(f"  privacy   {guarantee}; summary.json lists the assumptions")
    _print_traffic(summary)
    _print_lost_nodes(summary)
    if "switched" in summary:
        print(f"  layout    {_describe_adaptive_layout(summary)}")
    print(escape_invisible(f"  images    {folder / 'samples.png'}  {folder / 'curves.png'}"))
    print(escape_invisible(f"  sample    dance sample {quote_for_shell(folder)} -n 1000 --out samples"))
    if interrupted:
        _print_resume_command(folder)


def print_interruption(rounds: int, folder: Path) -> None:
    """Prints where an interrupted run stopped, for a node that has no summary."""
    if not rounds:
        print("stopped before the first round ended")
        return
    print(f"stopped after {rounds} rounds")
    _print_resume_command(folder)


def _print_quality(summary: Mapping[str, Any], folder: Path) -> None:
    """Prints the measures of quality that the run has, and warnings about them."""
    if summary.get("score") is not None:
        histogram = summary["class_histogram"]
        num_generated = len([share for share in histogram if share > _MIN_CLASS_SHARE])
        classes = f"{num_generated} of {len(histogram)} classes generated"
        print(f"  score     {summary['score']:.2f} ({_format_fid(summary)}; {classes})")
    elif summary.get("fid") is not None:
        print(f"  quality   {_format_fid(summary)}")
    if "fid_doubt" in summary:
        print(f"  caution   do not trust this FID: {summary['fid_doubt']}")
        print(
            escape_invisible(
                f"            `dance evaluate {quote_for_shell(folder)}` judges by a pretrained network"
            )
        )
    if "collapsed" in summary:
        print(f"  collapsed {summary['collapsed']}")
        print(escape_invisible(f"            {remedy(folder)}"))
    if summary.get("accuracy") is not None:
        print(
            f"  accuracy  {summary['accuracy']:.1%} of a classifier trained on generated images "
            f"({summary['accuracy_real']:.1%} on real ones)"
        )
    if summary.get("modes") is not None:
        total = len(summary["class_histogram"])
        print(f"  modes     {summary['modes']} of {total}; {summary['near']:.0%} of the points are near one")


def _format_fid(summary: Mapping[str, Any]) -> str:
    text = f"FID {summary['fid']:.3g}"
    if summary.get("fid_real") is not None:
        text += f", real images {summary['fid_real']:.2g}"
    return text


def _print_traffic(summary: Mapping[str, Any]) -> None:
    """Prints the bytes that were sent, beside those that would have been sent without compression."""
    if summary["bytes_sent"]:
        factor = summary["raw_bytes"] / summary["bytes_sent"]
        print(
            f"  sent      {format_bytes(summary['bytes_sent'])}; "
            f"uncompressed {format_bytes(summary['raw_bytes'])} "
            f"({factor:.1f} times as much)"
        )
    if "generators_bytes" in summary:  # Each node trained a generator alone, and sent nothing meanwhile.
        size = format_bytes(summary["generators_bytes"] * summary["rounds"])
        print(f"            the generators of all nodes, uncompressed after every round, would be {size}")


def _print_lost_nodes(summary: Mapping[str, Any]) -> None:
    """Prints one line per lost node. An expert is a generator that one node trains alone."""
    consequence_by_node = {}
    for node in summary.get("lost_nodes", ()):
        consequence_by_node[str(node)] = "it has not trained since"
    for node in summary.get("missing_experts", ()):
        consequence_by_node[str(node)] = "its generator is missing"
    for node, last_round in summary.get("outdated_experts", {}).items():
        consequence_by_node[node] = f"its generator is that of round {last_round}"
    for node, consequence in consequence_by_node.items():
        print(site_names.add_site_names(f"  lost      node {node}: {consequence}"))


def _describe_adaptive_layout(summary: Mapping[str, Any]) -> str:
    """Says whether and when AC-GAN switched from the data parallel to the model parallel layout."""
    if summary["switched"] is not None:
        return f"model parallel since round {summary['switched']}"
    if "model" in summary["bytes_sent_by_kind"]:  # The nodes have averaged their weights at least once.
        return "data parallel to the end"
    return "data parallel without an exchange: the generator is untrained"


def _print_resume_command(folder: Path) -> None:
    command = resume_command(RunConfig(out=str(folder))).replace("`", "")
    print(escape_invisible(f"  resume    {command}"))
