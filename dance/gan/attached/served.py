"""The generator at the G-Node: it executes the sites' calls, backward passes and steps, for all at once."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dance.gan.attached import trees
from dance.gan.attached.modes import Modes
from dance.gan.attached.role import LOG, OTHER_LAYOUT, random_state, set_random_state
from dance.gan.attached.stand_ins import CHANGES


class Request(NamedTuple):
    """A request of a site in its batch ``step`` of ``epoch``; the step is -1 outside of the loop."""

    epoch: int
    step: int
    name: str
    facts: Any
    values: Any


Asked = Mapping[int, Request]


class ServedGenerator:
    """Its methods take requests of one name by site, and return the answers by site, if any."""

    def __init__(self, generator: nn.Module, optimizer: Optimizer) -> None:
        self._generator, self._optimizer = generator, optimizer
        self._modes, self._parameters = Modes(generator), [*generator.parameters()]
        self.device = self._parameters[0].device
        self.weights: dict[int, float] = {}
        self._outputs: dict[int, dict[int, list[Tensor]]] = defaultdict(dict)  # by site and call
        # Batch statistics have to cover the conditions of all sites, as they do when the generator is used.
        self._joins = any(isinstance(each, nn.modules.batchnorm._BatchNorm) for each in generator.modules())

    def keep(self, site: int, numbers: list[int]) -> None:
        """Frees the graphs of the calls of ``site``, except those that it can still send feedback for."""
        self._outputs[site] = {k: each for k, each in self._outputs[site].items() if k in numbers}

    def call(self, asked: Asked) -> dict[int, Any]:
        alike: dict[str, dict[int, Request]] = defaultdict(dict)
        for site, request in asked.items():
            structure, inputs = trees.split(request.values)
            shapes = [(each.shape[1:], each.dtype, each.device) for each in inputs]
            batched = len({each.shape[:1] for each in inputs}) == 1 and inputs[0].dim() and _finite(inputs)
            alike[str((structure, shapes, request.facts["modes"])) if batched else f"{site}"][site] = request
        outputs: dict[int, Any] = {}
        for group in alike.values():
            joint = self._joint(group) if self._joins and len(group) > 1 else None
            outputs |= joint or {site: self._alone(request) for site, request in group.items()}
        answers = {}
        for site, request in asked.items():
            try:
                found = self._outputs[site][request.facts["number"]] = trees.split(outputs[site])[1]
            except ValueError as error:
                raise RuntimeError(
                    f"attach: the generator returned {error}, which cannot travel to a site; return tensors, "
                    f"numbers and strings in lists, tuples, dicts or dataclasses, or {OTHER_LAYOUT}"
                ) from None
            answers[site] = {
                "output": outputs[site],
                "differentiable": [k for k, each in enumerate(found) if each.requires_grad],
                "random": request.facts["random"] and random_state(self.device),
            }
        return answers

    def _alone(self, request: Request) -> Any:
        args, kwargs = request.values
        if request.facts["random"]:
            set_random_state(request.facts["random"], self.device)
        is_doubtful = not _finite(trees.split(request.values)[1])
        buffers = [each.clone() for each in self._generator.buffers() if is_doubtful]
        with self._modes.applied(request.facts["modes"]):
            output = self._generator.forward(
                *args, **kwargs
            )  # the hooks of the module itself run at the site
        if is_doubtful and not _finite(trees.split(output)[1]):  # masks hold infinities, and do no harm
            for own, before in zip(self._generator.buffers(), buffers, strict=True):
                own.data.copy_(before)
            return trees.mapped(lambda each: each.detach().requires_grad_(each.requires_grad), output)
        return output

    def _joint(self, group: Asked) -> dict[int, Any] | None:
        """Runs the calls as one batch; returns None, from now on, if the generator does not allow that."""
        first = next(iter(group.values()))
        inputs = [trees.split(each.values)[1] for each in group.values()]
        rows = [len(each[0]) for each in inputs]
        args, kwargs = trees.join(trees.split(first.values)[0], map(torch.cat, zip(*inputs, strict=True)))
        with suppress(RuntimeError, AssertionError, ValueError), self._modes.applied(first.facts["modes"]):
            structure, outputs = trees.split(self._generator.forward(*args, **kwargs))
            parts = [torch.split(each, rows) for each in outputs]
            return {site: trees.join(structure, [each[k] for each in parts]) for k, site in enumerate(group)}
        self._joins = False
        return None

    def gradients(self, asked: Asked) -> dict[int, bool]:
        """Backpropagates the weighted mean of the sites' feedback; answers whether the result is finite."""
        if any(each.facts["zero"] for each in asked.values()):
            self._generator.zero_grad()
        feedback = {site: own for site, each in asked.items() if (own := self._passes(site, each))}
        total = sum(self.weights.get(site, 0.0) for site in feedback)
        # The backward pass runs at the smallest loss scale of any site.
        factor = max((asked[site].facts["factor"] for site in feedback), default=1.0)
        passes: dict[int, list[tuple[Tensor, Tensor]]] = defaultdict(list)
        for site, own in feedback.items():
            share = self.weights.get(site, 0.0) / total if total else 1.0 / len(feedback)
            share *= asked[site].facts["factor"] / factor
            for number, pairs in enumerate(own):
                passes[number] += [(output, gradient.to(output.device) * share) for output, gradient in pairs]
        filled = {k for each in asked.values() for k in each.facts["filled"]}
        self._modes.set_trainable(
            [k in filled or each.requires_grad for k, each in enumerate(self._parameters)]
        )
        for pairs in passes.values():
            outputs, gradients = zip(*pairs, strict=True)
            torch.autograd.backward(outputs, gradients, retain_graph=True)
        found = [each.grad for each in self._parameters if each.grad is not None]
        for each in found if factor != 1.0 else ():
            each.mul_(factor)
        if not (is_finite := _finite(found)):
            self._generator.zero_grad()
            if factor == 1.0:
                LOG.warning("dance.gan: the generator's gradients have NaN or infinity; it skips this step")
        return dict.fromkeys(asked, is_finite)

    def _passes(self, site: int, request: Request) -> list[list[tuple[Tensor, Tensor]]]:
        """Returns outputs and their gradients by backward pass, unless a regrouping has voided the calls."""
        known = self._outputs[site]
        passes = [
            [
                (known[number][k], each)
                for (number, k), each in zip(places, values, strict=True)
                if number in known
            ]
            for places, values in zip(request.facts["places"], request.values, strict=True)
        ]
        return [*filter(None, passes)] if _finite([g for pairs in passes for _, g in pairs]) else []

    def norms(self, asked: Asked) -> dict[int, list[float]]:
        def of(order: float) -> list[float]:
            gradients = (each.grad for each in self._parameters)
            return [0.0 if g is None else float(torch.linalg.vector_norm(g, order)) for g in gradients]

        known = {order: of(order) for order in {each.facts for each in asked.values()}}
        return {site: known[each.facts] for site, each in asked.items()}

    def change(self, asked: Asked) -> None:
        """Scales or clamps the gradients. All sites have seen the same norms, so the first one decides."""
        for index, name, values in next(iter(asked.values())).facts:
            if name in CHANGES and (gradient := self._parameters[index].grad) is not None:
                getattr(gradient, name)(*values)

    def step(self, asked: Asked) -> None:
        """Steps with the learning rates of the site whose schedulers have run longest."""
        groups = max((each.facts for each in asked.values()), key=lambda each: each["steps"])["groups"]
        for own, given in zip(self._optimizer.param_groups, groups, strict=True):
            own.update({name: value for name, value in given.items() if name != "params"})
        filled = {k for each in asked.values() for k in each.facts["filled"]}
        for index, parameter in enumerate(self._parameters):
            parameter.grad = parameter.grad if index in filled else None
        self._optimizer.step()
        self._outputs.clear()


def _finite(tensors: list[Tensor]) -> bool:
    sums = [each.detach().sum(dtype=torch.float32) for each in tensors if each.is_floating_point()]
    return all(map(math.isfinite, sums))
