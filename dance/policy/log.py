"""A log of predicted and measured times of each call.

`CallLog.choose` keeps the prediction for a call (a `Send`), and `CallLog.observe` writes it together with the
measured `Outcome`. The other methods of a policy are passed on to the wrapped one.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any, ClassVar

from dance.bandwidth.reading import Reading
from dance.base.files import explain_write_errors, to_json_value
from dance.base.snapshot import Copyable
from dance.codecs import Codec
from dance.policy.base import Decision, Explanation, Outcome, Policy, Send, ask, sent_nbytes
from dance.policy.per_layer import for_tensor

_UNFINISHED_CALLS = 256  # most unfinished calls whose predictions are kept


class CallLog(Policy, Copyable):
    """Wraps a policy and writes one JSON line per collective.

    A line has round, kind, target, numel, codec, num_bytes, predicted_s (null until the link is measured)
    with its parts, and the measured seconds, encode_s, decode_s, wire_s and wire_bytes. Calls that a
    `PerLayer` gives to a fixed codec are not logged.

    Args:
        policy: The policy that chooses.
        path: The log file; use one per rank, or log on a single rank.

    Raises:
        DanceError: The file cannot be written.

    Example:
        >>> dd.all_reduce(grad, codec=CallLog(Auto(), "calls.jsonl"))
    """

    _attribute_factories: ClassVar = {"_lock": threading.Lock, "_nested_logs": dict}  # a copy gets new ones

    def __init__(self, policy: Policy, path: str | Path) -> None:
        self.policy = policy
        self.path = Path(path)
        self._predictions: dict[tuple[int, str, str], dict[str, float | None]] = {}
        self._nested_logs: dict[int, CallLog] = {}  # by id of the policy in a rule, which it keeps alive
        self._lock = threading.Lock()
        with explain_write_errors(self.path):
            self.path.touch()  # so that a wrong path fails now and not during training

    @property
    def log(self) -> list[Decision]:  # type: ignore[override]
        return self.policy.log

    @property
    def round(self) -> int:  # type: ignore[override]
        """Number of the policy's last collective."""
        return self.policy.round

    def _for_tensor(self, target: str) -> tuple[Codec | Policy, bool]:
        """Returns the codec or logging policy of a tensor, and whether a `PerLayer` rule matched."""
        codec_or_policy, has_rule = for_tensor(self.policy, target)
        return self._wrap(codec_or_policy), has_rule

    def _wrap(self, codec_or_policy: Codec | Policy) -> Codec | Policy:
        """Returns a codec unchanged, and wraps a policy of a `PerLayer` to log to the same file."""
        if isinstance(codec_or_policy, Codec):
            return codec_or_policy
        if codec_or_policy is self.policy:
            return self
        if id(codec_or_policy) not in self._nested_logs:
            self._nested_logs[id(codec_or_policy)] = CallLog(codec_or_policy, self.path)
        return self._nested_logs[id(codec_or_policy)]

    def _get_inner(self, send: Send) -> Policy:
        return self.policy._get_inner(send)

    def choose(self, send: Send) -> Codec:
        """Returns the wrapped policy's codec, and keeps its prediction until the call is observed."""
        codec = ask(self.policy, send)
        predicted = self._get_inner(send)._cost(send, codec)
        cost = {} if predicted is None else asdict(predicted)
        prediction = {
            "num_bytes": sent_nbytes(codec, send),
            "predicted_s": cost.get("total_s"),
            "predicted_encode_s": cost.get("encode_s"),
            "predicted_wire_s": cost.get("wire_s"),
            "predicted_decode_s": cost.get("decode_s"),
        }
        with self._lock:
            if len(self._predictions) >= _UNFINISHED_CALLS:  # failed calls are never observed
                oldest_call = next(iter(self._predictions))
                del self._predictions[oldest_call]
            self._predictions[send.round, send.kind, send.target] = prediction
        return codec

    def explain(self, send: Send) -> Explanation:
        return self.policy.explain(send)

    def observe(self, send: Send, codec: Codec, outcome: Outcome) -> None:
        """Writes the call's line and passes the outcome to the policy; may be called on any thread."""
        self.policy.observe(send, codec, outcome)
        with self._lock:
            record = {
                "round": send.round,
                "kind": send.kind,
                "target": send.target,
                "numel": send.numel,
                "codec": str(codec),
                **self._predictions.pop((send.round, send.kind, send.target), {}),
                **asdict(outcome),
            }
            line = json.dumps(to_json_value(record), allow_nan=False) + "\n"
            with explain_write_errors(self.path), open(self.path, "a", encoding="utf-8") as file:
                file.write(line)

    def observe_link(self, reading: Reading | None) -> None:
        self.policy.observe_link(reading)

    def state_dict(self) -> dict[str, Any]:
        return self.policy.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.policy.load_state_dict(state)
