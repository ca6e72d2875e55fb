"""Converts the pickles of earlier releases on loading."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import nn


class FormerIdentity(nn.Module):
    """Stands in for the network within the metric that an `Evaluator` held up to version 0.13."""


def convert_evaluator(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Takes the attributes of an `Evaluator`, of which one had another name."""
    return {"_real_features" if name == "_real" else name: value for name, value in attributes.items()}
