"""`AllSitesNorm`: the layers of some networks, and their part in a round."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import TypedDict

import torch
from torch import Tensor, nn

from dance.batch_norm import migration
from dance.batch_norm.agreement import Agreement
from dance.batch_norm.conditions import InputKind
from dance.batch_norm.finding import BatchNorm, count_channels, is_batch_norm, list_running_statistics
from dance.batch_norm.layer import LayerState, SharedLayer
from dance.batch_norm.names import RUNNING, decode_call
from dance.batch_norm.offset import OffsetState, Pair
from dance.batch_norm.places import Places
from dance.batch_norm.summary import Key, Layout, LayoutState, Vector

_MAX_IDLE_STEPS = 200  # a call that no site has made for so long leaves the summary
_MAX_WAITING_STEPS = 16  # until the pairs of a step leave the device
_MAX_ABSENT_STEPS = 10  # of a main call, while its layer gets others


class NormState(TypedDict):
    """The whole state of an `AllSitesNorm` at one site."""

    layout: LayoutState
    keys: list[list[int]]
    offsets: list[OffsetState]
    idle_steps: list[int | None]
    summary: Tensor | None
    layers: list[LayerState]


class AllSitesNorm:
    """Makes the BatchNorm layers of ``modules`` see the batches of all sites, until `remove`.

    The first round tells the sites of each other's calls, and the second gives them offsets.

    Args:
        modules: Networks that are alike at all sites.
        exact: Layers that wait for the statistics of all sites in every pass, as SyncBatchNorm does. Under
            ``no_grad`` they too use offsets, so a site may make such calls alone.
        add_up: Returns the sum of a small float64 vector over the sites, on its device. It may overwrite it.
    """

    def __init__(
        self,
        modules: Sequence[nn.Module],
        *,
        exact: Collection[nn.Module] = (),
        add_up: Callable[[Tensor], Tensor] | None = None,
    ) -> None:
        if exact and add_up is None:
            raise ValueError("exact layers need add_up")
        parts = list(dict.fromkeys(part for module in modules for part in module.modules()))
        norms = [part for part in parts if _is_local_norm(part)]
        if norms:
            _check_parts(parts)
        places = Places(parts)
        self.layers: Sequence[nn.Module] = norms
        self._layers = [SharedLayer(norm, places, add_up if norm in exact else None) for norm in norms]
        self.tracked_layers = [
            norm for norm in norms if isinstance(norm, BatchNorm) and norm.track_running_stats
        ]
        """The layers whose running statistics a round makes equal."""
        tracking = [Key(norms.index(norm), RUNNING) for norm in self.tracked_layers]
        self._layout = Layout([layer.channels for layer in self._layers], tracking)
        self._summary: Vector | None = None  # the latest, until its round ends
        self._steps = 0
        self._agreement = Agreement(self._layers, is_exact=bool(norms) and set(norms) <= set(exact))

    @property
    def numel(self) -> int:
        """The length of the summary. Only `update` and loading change it, at all sites alike."""
        return self._layout.numel if self._layers else 0

    def set_share(self, share: float) -> None:
        """Sets the weight of this site in exact layers, in any unit. By default all sites count equally."""
        for layer in self._layers:
            layer.share = share

    def spare_own_statistics(self, generators: Sequence[nn.Module]) -> None:
        """Leaves those layers of translators plain that normalize by their own batch at test time too."""
        for generator in generators:
            parts = set(generator.modules())
            input_kind = InputKind(generator)
            for layer in self._layers:
                if layer.module in parts:
                    layer.input_kind = input_kind

    def has_offsets(self, modules: Sequence[nn.Module]) -> bool:
        """Returns whether a layer of ``modules`` has offsets here, or at another site in the latest round."""
        announced = {key.layer for key in self._layout.keys if key.name != RUNNING}
        used = [layer.module for i, layer in enumerate(self._layers) if layer.offsets or i in announced]
        return bool(used) and not _collect_parts(modules).isdisjoint(used)

    def set_active(self, is_active: bool, *, spared: Sequence[nn.Module] = ()) -> None:
        """Makes the layers compute as plain ones do, or see all sites again. They keep their offsets.

        The layers of the ``spared`` modules stay plain. Rounds still equalize their running statistics.
        """
        spared_parts = _collect_parts(spared)
        for layer in self._layers:
            layer.set_active(is_active and layer.module not in spared_parts)

    def end_step(self) -> None:
        """Is called after each batch of the script."""
        self._steps += 1
        for layer in self._layers:
            layer.end_step()
            if self._steps % _MAX_WAITING_STEPS == 0:
                for offset in layer.offsets.values():
                    offset.compute_recent()

    def summarize(self) -> Tensor:
        """Returns this site's summary, in float32 on the CPU. A round that has failed may ask again."""
        if not self._layers:
            return torch.zeros(0, dtype=torch.float32, device="cpu")
        self._summary = self._layout.pack(self._collect_pairs())
        return torch.from_numpy(self._summary.copy())

    def _collect_pairs(self) -> dict[Key, Pair]:
        pairs = {}
        for index, layer in enumerate(self._layers):
            layer.notice_plain_calls()
            running = list_running_statistics(layer.module)
            if running and layer.idle_steps is not None and layer.idle_steps <= _MAX_IDLE_STEPS:
                pairs[Key(index, RUNNING)] = torch.stack(running).cpu().double().numpy()
            layer_idle_steps = min((offset.idle_steps for offset in layer.offsets.values()), default=0)
            for name, offset in layer.offsets.items():
                recent = offset.compute_recent()
                call = decode_call(name)
                is_main = call is not None and call.is_main
                has_ended = is_main and offset.idle_steps > layer_idle_steps + _MAX_ABSENT_STEPS
                if recent is not None and offset.idle_steps <= _MAX_IDLE_STEPS and not has_ended:
                    pairs[Key(index, name)] = recent
        return pairs

    def update(self, mean: Tensor) -> None:
        """Ends a round, possibly some steps after its `summarize`, and equalizes the running statistics.

        Args:
            mean: The mean of the sites' latest summaries, weighted by their shares, with equal bits at all
                sites.
        """
        if mean.numel() != self.numel:
            raise ValueError(f"the mean of the summaries has {mean.numel()} values, expected {self.numel}")
        if not self._layers:
            return
        vector = mean.detach().cpu().float().numpy()
        own = {} if self._summary is None else self._layout.unpack(self._summary)
        joined = self._layout.unpack(vector)
        for key, pair in joined.items():
            layer = self._layers[key.layer]
            if key.name == RUNNING:
                for buffer, values in zip(list_running_statistics(layer.module), pair, strict=False):
                    buffer.copy_(torch.from_numpy(values))
            elif key in own and key.name in layer.offsets:
                layer.offsets[key.name].compare(own[key], pair)
                migration.drop_old_name(key.name, layer.offsets)
        self._agreement.check(self._layout.read_shares(vector), self._steps)
        self._layout.advance(vector, joined)
        self._summary = None

    def shared_state(self) -> LayoutState:
        """Returns what is equal at all sites, as tensors and JSON."""
        return self._layout.state_dict()

    def load_shared_state(self, state: LayoutState) -> None:
        """Takes the `shared_state` of a peer. A newcomer gets its offsets in its first round."""
        self._layout.load_state_dict(state)
        self._summary = None

    def state_dict(self) -> NormState:
        """Returns this site's whole state between two steps, as tensors and JSON."""
        keys = [Key(index, name) for index, layer in enumerate(self._layers) for name in layer.offsets]
        return {
            "layout": self._layout.state_dict(),
            "keys": [list(key) for key in keys],
            "offsets": [self._layers[key.layer].offsets[key.name].state_dict() for key in keys],
            "idle_steps": [layer.idle_steps for layer in self._layers],
            "summary": None if self._summary is None else torch.from_numpy(self._summary.copy()),
            "layers": [layer.state_dict() for layer in self._layers],
        }

    def load_state_dict(self, state: NormState) -> None:
        self._load_layers(state)
        self._layout.load_state_dict(state["layout"])
        self._summary = None if state["summary"] is None else state["summary"].cpu().numpy().copy()

    def load_offsets(self, state: NormState) -> None:
        """Loads a state of any step, which the other sites need not have. It keeps the shared state."""
        self._load_layers(state)
        for layer in self._layers:
            for offset in layer.offsets.values():
                offset.restart_average()  # the others' may be of later steps

    def _load_layers(self, state: NormState) -> None:
        if len(state["idle_steps"]) != len(self._layers):
            raise ValueError(
                f"the state is of {len(state['idle_steps'])} BatchNorm layers, but the networks have "
                f"{len(self._layers)}; load it into the networks that saved it"
            )
        for layer, idle_steps in zip(self._layers, state["idle_steps"], strict=True):
            layer.offsets.clear()
            layer.idle_steps = idle_steps
        for (index, name), offset_state in zip(state["keys"], state["offsets"], strict=True):
            self._layers[index].find_offset(name).load_state_dict(offset_state)
        for index, layer in enumerate(self._layers):
            layer.load_state_dict(migration.convert_layer(state, index, layer.offsets))

    def remove(self) -> None:
        """Gives the layers their plain ``forward`` back."""
        for layer in self._layers:
            layer.remove()


def _collect_parts(modules: Sequence[nn.Module]) -> set[nn.Module]:
    return {part for module in modules for part in module.modules()}


def _is_local_norm(module: nn.Module) -> bool:
    return is_batch_norm(module) and not isinstance(module, nn.SyncBatchNorm)


def _check_parts(parts: Sequence[nn.Module]) -> None:
    for part in parts:
        if isinstance(part, nn.DataParallel) and len(part.device_ids) > 1:
            raise ValueError("BatchNorm cannot see all sites within nn.DataParallel; use a process per GPU")
        if _is_local_norm(part) and count_channels(part) == 0:
            raise ValueError(f"{type(part).__name__} has no size yet; call the network once before attach")
