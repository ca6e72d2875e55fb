"""Keeps the epsilon of Opacus true under `attach`.

Opacus draws its noise and its batches from torch's global generator. Sites seed that with their rank, which
their peers know, and a resume restores it. So both draws get secret generators that are never saved. And the
accountant's history is written before each step's result can leave the site, so that no crash loses a step.
"""

from __future__ import annotations

import inspect
import json
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakSet

import torch
from torch.optim import Optimizer

from dance.base.files import write_atomic
from dance.base.instances import find_instances
from dance.errors import DanceError
from dance.state.wrappers import unwrap_optimizer

_TWISTER_WORDS = slice(24, 24 + 624 * 8)  # their bytes in the state of a CPU's generator


class PrivateTraining:
    """The parts of Opacus around ``optimizers``.

    Args:
        optimizers: Those of the script, without wrappers.
        ledger_path: The file of the accountants' histories, if this rank has a folder.
        is_alone: Whether the process has no peers. Its first run then keeps the script's seed.
    """

    def __init__(self, optimizers: Sequence[Optimizer], ledger_path: Path | None, *, is_alone: bool) -> None:
        self._optimizers = optimizers
        self._ledger_path = ledger_path
        self._is_alone = is_alone
        self._protected = WeakSet[Any]()
        self._accountants: dict[str, Any] = {}  # by the index of the optimizer
        self._settings: dict[str, tuple[float, float]] = {}  # the noise multiplier and the sample rate
        self._histories = _read_ledger(ledger_path)
        self.is_active = False

    def protect(self, step: int) -> None:
        """Covers the optimizers and samplers that the script has made so far, at ``step`` of the run."""
        opacus = sys.modules.get("opacus")
        if opacus is None:
            return
        is_repeated = step > 0 or bool(self._histories)
        for wrapper in find_instances(opacus.optimizers.DPOptimizer):
            optimizer = unwrap_optimizer(wrapper)
            if optimizer in self._optimizers:
                self.is_active = True
                self._replace_generator(wrapper, wrapper.params[0].device, is_repeated)
                self._follow_accountant(wrapper, str(self._optimizers.index(optimizer)))
        if self.is_active:
            for sampler in find_instances(opacus.utils.uniform_sampler.UniformWithReplacementSampler):
                self._replace_generator(sampler, torch.device("cpu"), is_repeated)

    def _replace_generator(self, owner: Any, device: torch.device, is_repeated: bool) -> None:
        """A generator that the script has passed stays, unless its seed has served an earlier run."""
        if owner in self._protected:
            return
        self._protected.add(owner)
        is_global = owner.generator is None
        is_secure = not is_global and getattr(owner, "secure_mode", False)
        if not is_secure and (is_repeated or (is_global and not self._is_alone)):
            owner.generator = make_secret_generator(device)

    def _follow_accountant(self, wrapper: Any, key: str) -> None:
        """Gives the accountant the steps of earlier runs, and records its further ones."""
        hook = wrapper.step_hook
        while isinstance(hook, partial) and hook.func is _count_step:  # of an earlier epoch or stage
            hook = hook.args[0]
        if not inspect.isfunction(hook):
            return
        variables = inspect.getclosurevars(hook).nonlocals
        if not variables.keys() >= {"self", "sample_rate"}:  # the script keeps its own account
            return
        accountant = variables["self"]
        saved_history = self._histories.get(key, [])
        if _count_steps(saved_history) > _count_steps(accountant.history):
            accountant.history = [tuple(entry) for entry in saved_history]
        self._accountants[key] = accountant
        self._settings[key] = (wrapper.noise_multiplier, variables["sample_rate"])
        wrapper.attach_step_hook(partial(_count_step, hook, self._write_ledger))

    def assume_steps(self, step: int) -> None:
        """Counts a private step for each one of the run, for accountants that have no record of them."""
        for key, accountant in self._accountants.items():
            if step > 0 and not accountant.history:
                accountant.history = [(*self._settings[key], step)]

    def _write_ledger(self) -> None:
        if self._ledger_path is not None:
            histories = {key: accountant.history for key, accountant in self._accountants.items()}
            write_atomic(self._ledger_path, json.dumps(self._histories | histories, default=float).encode())


def make_secret_generator(device: torch.device) -> torch.Generator:
    """A CPU's generator takes only 32 bits of a seed, so its whole state comes from the operating system."""
    generator = torch.Generator(device).manual_seed(int.from_bytes(os.urandom(8), "little"))
    if generator.device.type == "cpu":
        state = generator.get_state()
        words = state[_TWISTER_WORDS]
        words.copy_(torch.frombuffer(bytearray(os.urandom(len(words))), dtype=torch.uint8))
        generator.set_state(state)
    return generator


def _count_step(hook: Callable[[Any], None], write_ledger: Callable[[], None], wrapper: Any) -> None:
    hook(wrapper)
    write_ledger()


def _count_steps(history: Sequence[Sequence[float]]) -> float:
    return sum(num_steps for _, _, num_steps in history)


def _read_ledger(path: Path | None) -> dict[str, list[list[float]]]:
    if path is None or not path.exists():
        return {}
    try:
        return dict(json.loads(path.read_bytes()))
    except (ValueError, TypeError) as error:
        raise DanceError(f"attach: {path} is damaged; restore it, since it has the spent epsilon") from error
