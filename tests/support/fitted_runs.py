"""Folders like those of `dance fit`, written without its training."""

import json
from dataclasses import asdict

from dance.gan.common.trained import export_parameters
from dance.gan.styled.runs import RunInfo, SiteInfo, wrap_generator


def describe_run(classes_by_site, channels=3, value_range=None, unit=""):
    sites = [
        SiteInfo(
            name=name,
            channels=channels,
            class_names=classes,
            value_range=value_range,
            holds_out=True,
            unit=unit,
        )
        for name, classes in classes_by_site.items()
    ]
    return RunInfo(number=7, image_size=32, pad=False, sites=sites, folders=[])


def write_run(folder, info, net, scores, best_step=None):
    export_parameters(wrap_generator(net, info, 800), folder / "generator.safetensors")
    (folder / "fit.json").write_text(info.to_json())
    rows = {step: {"a": asdict(row)} for step, row in scores.items()}
    if rows:
        (folder / "scores.json").write_text(json.dumps({"best_step": best_step, "scores": rows}))
