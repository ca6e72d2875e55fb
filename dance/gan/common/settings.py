"""What the settings of `dance fit` and `dance train` share. Importing this module does not import torch."""

from __future__ import annotations

# The subfolders of a run.
BEST = "best"  # with the generator of the best scores
PRIVATE = "private"  # with what must stay at its machine


def format_flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def refusal(name: str, text: str) -> ValueError:
    """Returns the error for a setting, which is named as its flag: `acgan.period` as --acgan.period."""
    return ValueError(f"{format_flag(name)}: {text}")


def check_accepted(name: str, hub_value: object, own_value: object) -> None:
    """At an invited site, raises ValueError if the hub contradicts a setting that its owner has given."""
    if hub_value != own_value:
        raise refusal(name, f"the hub's run has {hub_value}, not {own_value}; drop it to accept that")
