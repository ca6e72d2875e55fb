"""Converts the snapshots and pickles of earlier releases on loading."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dance.codecs import codec as to_codec
from dance.distributed.groups.model_tensors import ModelTensors
from dance.local_sgd.model import TrackedModel, strip_wrappers
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.tuner_state import load_choice

_RETIRED_ATTRIBUTES = (
    *("_group", "_given", "_hierarchical", "_least", "_wait_s", "_start_vector"),
    *("decay", "_origin", "_warned", "_has_ddp", "_told_unsent", "_told_waiting"),
)


class Resumed:
    """Up to version 0.13, held the digests ``saved`` in a pickle from before the first step of a resume."""

    saved: dict[str, int]


def convert_snapshot(entries: Mapping[str, Any], every: int) -> dict[str, Any]:
    """Adds the entries that came later; ``every`` is the run's interval. `convert_message` follows."""
    if entries.get("learning") is not None:
        every = load_choice(entries["learning"]["used"]).every
    return {
        "message": None,
        "steps": entries["round"] * every + entries["since"],
        "landed": entries["round"],
        "trained": [],
        "frozen": [],
        "whole_tensors": True,
        "folded": False,
        "shard": None,
        "weights": {"digests": {}},
        **entries,
    }


def convert_message(message: Any, shared: SharedModel) -> Any:
    """Returns a pending message in the present form, and updates the residuals of ``shared``.

    Snapshots of version 1 applied the outer learning rate and the decay of residuals when a message arrived,
    and counted encodes on sending. Their names of buffers included the prefixes of wrappers such as DDP.
    """
    if message is None or "spans" in message["sent"]:
        return message
    feedback = shared.options.feedback
    sent = dict(message["sent"])
    means = dict(message["means"])
    if not sent["failed"]:
        for names, codec_name in sent["codecs"]:
            rate, decay = shared.choose_rate_and_decay(to_codec(codec_name))
            for name in names:
                means[name] = means[name] * rate
                if feedback is not None and feedback.residual(name) is not None:
                    feedback.residual(name).mul_(decay)
    if feedback is not None:
        feedback.count_all(sent["names"], more=-1)  # applying the message counts them again
    sent["spans"] = {name: [0, means[name].numel()] for name in sent["names"]}
    sent["buffers"] = {strip_wrappers(name): buffer for name, buffer in sent["buffers"].items()}
    sent |= {"rows": None, "infinite": False, "refused": False, "work_s": 0.0}
    buffer_means = {strip_wrappers(name): mean for name, mean in message["buffers"].items()}
    return {"sent": sent, "means": means, "buffers": buffer_means}


def convert_tuner_state(state: Mapping[str, Any], arguments: list[object]) -> Any:
    """A state without ``limits`` counts as saved with the tuner's present ``arguments``."""
    return {"work_s": [0.0, 0.0], "limits": arguments, **state}


def convert_pickle(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Version 0.2 did not keep the module, and never split a tensor. Its copies skip the first checks."""
    state = {key: value for key, value in attributes.items() if key not in _RETIRED_ATTRIBUTES}
    if isinstance(state.get("_resuming"), Resumed):
        state["_resuming"] = state["_resuming"].saved
    if isinstance(state["_model"], ModelTensors):
        model = TrackedModel(source=(), tensors=state["_model"], statistics=state.pop("_buffers"))
        state |= {"_model": model, "_whole_tensors": True, "_checked": True}
    return state
