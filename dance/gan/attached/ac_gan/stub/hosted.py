"""The generator of a rank 0 that is both the G-Node and a site.

As the G-Node, rank 0 runs the generator for all sites. Its weights are therefore real, and the script can
save, copy and average them. But its own training must be merged with that of the other sites. So during an
epoch, stubs replace ``generator.forward``, ``optimizer.step`` and each parameter's ``grad``, and turn them
into requests like those of any site. The stubs are taken off while the G-Node executes requests.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn

from dance.base.patching import PatchSet
from dance.gan.attached.ac_gan.stub import stand_ins
from dance.gan.attached.ac_gan.stub.remote_generator import RemoteGenerator
from dance.gan.attached.base.forward_stub import ForwardStub

# By the id of a parameter. An attribute of the parameter would be pickled with it.
_OWNERS: WeakValueDictionary[int, HostedGenerator] = WeakValueDictionary()


class HostedGenerator(RemoteGenerator):
    """A `RemoteGenerator` that keeps its weights, and has stubs only between `start_batch` and `end_loop`."""

    def _take_over(self, generator: nn.Module) -> None:
        """Prepares the stubs and the stand-ins of the gradients, without changing ``generator`` yet."""
        self._generator = generator
        # Other sites also send changed attributes of the modules, such as a temperature. Here the script has
        # set them on the real generator.
        self._read_modes = self._modes.read_flags
        self._has_own_grads = False  # that have not come through samples, and that no step would take
        self._grad_marks: list[int] = []
        self._stubs: PatchSet | None = None  # while stubs are installed
        self._forward_stub = ForwardStub(generator, torch.compiler.disable(self._forward))  # type: ignore[no-untyped-call]
        self._local_forward = generator.forward
        self._indices = {id(parameter): index for index, parameter in enumerate(self._parameters)}
        self._grad_stand_ins = []
        for index, (name, parameter) in enumerate(generator.named_parameters()):
            self._grad_stand_ins.append(stand_ins.make_gradient(parameter, self.gradients, index, name))
            _OWNERS[id(parameter)] = self

    def start_batch(self) -> None:
        if self._has_own_grads:
            raise ValueError(
                "attach: a loss of rank 0 uses the generator's weights or layers directly, as a penalty "
                "does, but only gradients through its samples count; pass that term to gan.add_generator_loss"
            )
        super().start_batch()
        self._install_stubs()

    def end_loop(self) -> None:
        super().end_loop()
        self._remove_stubs()

    @contextmanager
    def lend(self) -> Iterator[None]:
        """Gives the G-Node the plain generator within a block, without autocast and inference mode.

        Afterwards it restores the stubs, and the ``requires_grad`` flags, which requests may change.
        """
        with ExitStack() as stack:
            if self._stubs is not None:
                stack.callback(self._install_stubs)
                self._remove_stubs()
            stack.enter_context(torch.inference_mode(False))
            stack.enter_context(torch.autocast(self.device.type, enabled=False))
            for parameter in self._parameters:
                stack.callback(parameter.requires_grad_, parameter.requires_grad)
            yield

    def _install_stubs(self) -> None:
        """Overrides ``forward``, the optimizer's ``step`` and the class of each parameter, once."""
        if self._stubs is not None:
            return
        self._grad_marks = self._mark_grads()
        self._stubs = PatchSet()
        self._local_forward = self._generator.forward
        self._stubs.set(self._generator, "forward", self._forward_stub)
        for name, value in self._make_optimizer_stubs().items():
            self._stubs.set(self._optimizer, name, value)
        for parameter in self._parameters:
            self._stubs.set_class(parameter, _make_hosted_class(type(parameter)))

    def _remove_stubs(self) -> None:
        """Undoes `_install_stubs`."""
        if self._stubs is not None:
            self._stubs.undo()
            self._stubs = None
            self._has_own_grads |= self._mark_grads() != self._grad_marks

    def _mark_grads(self) -> list[int]:
        """Returns the writes to each real gradient, which only the G-Node should make."""
        grads = (parameter.grad for parameter in self._parameters)
        return [-1 if grad is None else grad._version for grad in grads]

    def _forward(self, *args: object, **kwargs: object) -> object:
        """Runs a validation call directly, and turns any other call into a request."""
        if not self._generator.training and not torch.is_grad_enabled():  # validation involves no other site
            return self._local_forward(*args, **kwargs)
        return super()._forward(*args, **kwargs)

    def get_grad(self, parameter: Tensor) -> Tensor | None:
        """Implements reading ``parameter.grad``: a stand-in if there is a gradient, and otherwise None."""
        index = self._indices[id(parameter)]
        return self._grad_stand_ins[index] if self.gradients.exists(index) else None

    def set_grad(self, parameter: Tensor, grad: Tensor | None) -> None:
        """Implements assigning ``parameter.grad``. Only None and the current stand-in are allowed."""
        if grad is None:
            self.gradients.clear(self._indices[id(parameter)])
        elif grad is not self.get_grad(parameter):
            stand_ins.refuse("an assignment to the generator's gradients")


@cache
def _make_hosted_class(base: Any) -> Any:
    """Returns a subclass of a parameter's class whose ``grad`` stands for the mean over the sites."""

    def get_grad(parameter: Tensor) -> Tensor | None:
        return _OWNERS[id(parameter)].get_grad(parameter)

    def set_grad(parameter: Tensor, grad: Tensor | None) -> None:
        _OWNERS[id(parameter)].set_grad(parameter, grad)

    def copy_as_base(parameter: Tensor, memo: dict[int, object]) -> object:
        """Returns a deep copy with the original class, since no `HostedGenerator` owns the copy."""
        duplicate = base.__deepcopy__(parameter, memo)
        duplicate.__class__ = base
        return duplicate

    return type(base.__name__, (base,), {"grad": property(get_grad, set_grad), "__deepcopy__": copy_as_base})
