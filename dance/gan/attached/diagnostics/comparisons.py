"""Ends the run if a discriminator compares the samples of a batch, and the sites' samples differ.

Under "synchronous" a site's real batch has only its own data, but its generated batch has those of all sites.
A discriminator with minibatch deviation or packing then tells the two apart by their variety.

Each site records the calls of its discriminators in an early step, and probes copies with them. Only if one
compares samples do the moments of its inputs ride along with the gradients, for a limited number of steps.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

import torch
from torch import Tensor, nn

from dance.base.patching import PatchSet
from dance.gan.attached.base.role import LOG
from dance.gan.attached.diagnostics.comparison_probe import RecordedCall, find_comparison
from dance.gan.attached.diagnostics.module_hooks import GlobalForwardHook
from dance.gan.attached.diagnostics.sample_moments import SampleMoments, do_sites_differ
from dance.step_hooks import WeakHook

_PROBED_STEP = 2  # until then, weights that start at zero may hide a comparison
_MEASURED_STEPS = 200
_REMEDY = (
    "Give each sample a group of its own, as mbstd_group_size=1 does in StyleGAN2 and StyleGAN3, and pac=1 "
    'in CTGAN. without=["probe"] turns this check off'
)


class _EagerHook(WeakHook):
    """Does nothing within `torch.compile`, whose graph it would break."""

    def __call__(self, *args: object) -> None:
        if not torch.compiler.is_compiling():
            super().__call__(*args)


class ComparisonWatch:
    """A `Rider`, whose summary begins with 1 while this site has found a comparison and has no verdict."""

    def __init__(self, discriminators: Sequence[nn.Module], speaks: Callable[[], bool]) -> None:
        self._networks = [network for network in discriminators if _has_weights(network)]
        self._speaks = speaks
        self._num_steps = 0
        self._last_step: int | None = None  # that is measured
        self._in_step = False
        self._is_over = not self._networks
        self._sends_moments = False  # equal at all sites
        self._will_collapse = False  # likewise
        self._place: str | None = None  # of the comparison
        self._batch: Tensor | None = None
        self._calls: dict[nn.Module, RecordedCall] = {}  # the first of each outermost module, until the probe
        self._inputs: list[Tensor] = []  # of the module that compares, in this step
        self._moments = SampleMoments()
        self._watched: set[int] = set()  # the ids of modules; the hook also sees unhashable ones
        self._max_inputs = 0  # of a step: as many as the first has had
        self._hook: GlobalForwardHook | None = None
        self._patches = PatchSet()

    def begin_step(self, batch: Tensor | None) -> None:
        """Raises ValueError at all sites once a collapse is predicted."""
        if self._will_collapse:
            raise ValueError(
                f"attach: the discriminator compares samples, {self._place or 'at other sites'}, as "
                "minibatch deviation and packing do, and the sites' data differ. A real batch has one "
                "site's data, so the discriminator would punish variety, and the generator would collapse "
                f"to the data of one site. {_REMEDY}"
            )
        self._in_step = True
        if self._is_over or self._num_steps < _PROBED_STEP:
            return
        self._batch = batch if batch is not None and batch.dim() > 0 else None
        if self._num_steps == _PROBED_STEP:  # a script may call only the parts of a network
            for network in self._networks:
                self._watched.update(id(part) for part in network.modules() if _has_weights(part))
            self._add_hook()
        elif self._hook is not None and self._watched:
            self._hook.resume()

    def end_step(self) -> None:
        self._in_step = False
        self._pause_hook()
        if self._is_over:
            return
        if self._last_step is not None:
            self._measure()
        elif self._calls or self._num_steps == _PROBED_STEP:
            self._probe()
        self._batch = None
        if self._num_steps == self._last_step:
            self.close()
        self._num_steps += 1

    def close(self) -> None:
        self._is_over = True
        self._inputs = []
        self._calls = {}
        self._patches.undo()

    def _add_hook(self) -> None:
        """A hook on the networks themselves would be copied, pickled and scripted with them."""
        self._hook = GlobalForwardHook(self._patches, _EagerHook(self._after_call))
        self._patches.ignore_warnings(r"Using `torch\.compile\(module\)` when there are global hooks")

    def _pause_hook(self) -> None:
        if self._hook is not None:
            self._hook.pause()

    def _after_call(
        self, module: nn.Module, args: tuple[object, ...], kwargs: dict[str, object], _output: object
    ) -> None:
        if not (self._in_step and torch.is_grad_enabled() and id(module) in self._watched):
            return
        call = RecordedCall(args, kwargs).detach()
        if self._last_step is None:
            self._record_call(module, call)
        elif (samples := call.find_samples()) is not None:
            self._inputs.append(samples.clone())
            if len(self._inputs) == self._max_inputs:
                self._pause_hook()

    def _record_call(self, module: nn.Module, call: RecordedCall) -> None:
        """Replaces the calls of the module's parts, which have ended before its own."""
        for part in module.modules():
            self._watched.discard(id(part))
            self._calls.pop(part, None)
        self._calls[module] = call

    def _probe(self) -> None:
        """Looks for a comparison. If the script has not called a discriminator yet, the hook stays."""
        calls = self._calls
        self._calls = {}
        for module, call in calls.items():
            if self._probe_recorded(module, call):
                self._begin_measuring(module)
                return
        if any(self._probe_unseen(network, calls) for network in self._networks if network not in calls):
            self._begin_measuring(next(iter(calls), None))
        elif calls:
            self.close()

    def _probe_recorded(self, module: nn.Module, call: RecordedCall) -> bool:
        try:
            self._place = find_comparison(module, call, self._batch)
        except Exception as error:  # the network is the script's
            if self._speaks():
                LOG.warning(
                    f"dance.gan: could not check whether {type(module).__name__} compares samples, since "
                    f"a copy of it fails with {error!r}. If it does and the sites' data differ, the "
                    f"generator collapses. {_REMEDY}"
                )
        return self._place is not None

    def _probe_unseen(self, network: nn.Module, calls: dict[nn.Module, RecordedCall]) -> bool:
        """Tries the input of its first layer, or the batch, on a network whose own call has run no hook."""
        parts = set(network.modules())
        candidates = [call for module, call in calls.items() if module in parts][:1]
        if self._batch is not None:
            device = next(network.parameters()).device
            candidates.append(RecordedCall((self._batch.to(device),), {}))
        for call in candidates:
            with suppress(Exception):  # these need not be its arguments
                self._place = self._place or find_comparison(network, call, self._batch)
        return self._place is not None

    def _begin_measuring(self, module: nn.Module | None) -> None:
        self._last_step = self._num_steps + _MEASURED_STEPS
        self._watched = set() if module is None else {id(module)}

    def _measure(self) -> None:
        for source, samples in enumerate([self._batch, *self._inputs]):
            if samples is not None and samples.numel() > 0:
                self._moments.add(source, samples)
        self._max_inputs = self._max_inputs or len(self._inputs)
        self._inputs = []

    # ------------------------------------------------------------------------------------------------- rider

    @property
    def numel(self) -> int:
        return 1 + self._sends_moments * SampleMoments.NUMEL

    def summarize(self) -> Tensor:
        is_open = self._place is not None and not self._is_over
        flag = torch.tensor([is_open], dtype=torch.float32, device="cpu")
        return torch.cat([flag, self._moments.summarize()]) if self._sends_moments else flag

    def update(self, mean: Tensor) -> None:
        has_difference = self._sends_moments and do_sites_differ(mean[1:])
        self._sends_moments = bool(mean[0] > 0) and not has_difference
        if has_difference:
            self._will_collapse = True
            self.close()

    def shared_state(self) -> bool:
        return self._sends_moments

    def load_shared_state(self, sends_moments: bool) -> None:
        self._sends_moments = sends_moments


def _has_weights(module: nn.Module) -> bool:
    return any(param.is_floating_point() for param in module.parameters())
