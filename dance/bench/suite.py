"""Measures and prints all that `dance bench` is asked for: codecs, images, and the step of a Llama."""

from __future__ import annotations

import json
from dataclasses import asdict

from dance.bench.config import BenchConfig
from dance.bench.output import print_table, report
from dance.bench.results import Measurements
from dance.bench.summary import summarize
from dance.bench.timing import measure, measure_llama


def print_suite(config: BenchConfig) -> None:
    """Prints tables and a summary, or JSON."""
    skips_codecs = config.llama or config.images
    if config.json:
        codecs = {} if skips_codecs else report(config, measure(config))
        print(json.dumps(codecs | _report_images(config) | _report_llama(config), indent=1))
        return
    measurements = None if skips_codecs else _print_codecs(config)
    try:
        if config.includes_images:
            from dance.bench import images  # it needs torch

            images.print_images(config, images.measure_images(config))
        if config.includes_llama:
            print(measure_llama(config).describe(), end="\n" if config.llama else "\n\n")
    finally:
        if measurements is not None and not config.ac_gan:
            print(summarize(config, measurements))


def _report_images(config: BenchConfig) -> dict[str, object]:
    if not config.includes_images:
        return {}
    from dance.bench import images  # it needs torch

    try:
        return {"images": [asdict(result) for result in images.measure_images(config)]}
    except Exception as error:
        if config.images:
            raise
        return {"images": {"failed": str(error)}}  # the results of the codecs must not get lost


def _report_llama(config: BenchConfig) -> dict[str, object]:
    try:
        return {"llama": asdict(measure_llama(config))} if config.includes_llama else {}
    except Exception as error:
        if config.llama:
            raise
        return {"llama": {"failed": str(error)}}  # the results of the codecs must not get lost


def _print_codecs(config: BenchConfig) -> Measurements:
    from rich.console import Console

    with Console(stderr=True).status("measuring") as status:
        measurements = measure(config, lambda case: status.update(f"measuring {case.codec} {case.operation}"))
    print_table(config, measurements)
    return measurements
