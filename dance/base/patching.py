"""The one way in which dance changes objects of other libraries and of the script, and undoes that.

A `PatchSet` belongs to one attachment, whose ``close`` undoes it. A `SharedPatch` changes something that the
whole process has, for as long as any attachment needs it.

Importing dance replaces nothing in torch, and no method is replaced only to warn. These changes last until
``close``; each names who makes it, and why:

- One global pre hook of optimizers (``step_hooks.py``): torch has no other way to keep a hook behind the
  script's later ones; local SGD, the look-ahead and the watch of discarded gradients also follow optimizers
  that they are not given.
- A hook on each parameter, and a post hook on its optimizers (``lowrank/discards.py``): they show gradients
  that are cleared without a step.
- Up to two global pre hooks, and a forward hook (``gan.attach``): they notice other optimizers, add the
  generator's own losses, and see a generator's first inputs without being pickled with it.
- The class of unread gradients, and its entry in torch's foreach types (``synchronous/gradient_watch.py``):
  the mean must exist before the script clips; the swap happens in every step, and so is written in place.
- A forward hook on each discriminator, within early steps (``gan/attached/data_parallel/comparisons.py``):
  the gradient of a score shows whether it depends on other samples.
- ``forward`` of BatchNorm layers, and ``GradScaler.scale`` (``batch_norm/``): the script keeps its layers,
  and does not pass its scaler, whose scale the sums need.
- A generator's ``forward``, the classes of its parameters, and its optimizer's ``step``
  (``gan/attached/ac_gan/stub/hosted.py``): calls become requests to the G-Node.
- The memory and the version counters of a generator's tensors, during its passes
  (``gan/attached/ac_gan/passes/versions.py``): a graph in flight must see the weights of its own step.
- Methods and callbacks of the given trainer (``integrations/``): trainers have no callbacks for these events.
- ``__enter__`` of Accelerate's ``LocalSGD`` (``integrations/accelerate.py``, with ``every``): it would
  average the whole model as well.
- Accelerate's two functions that gather, and its notice of an active loader (``integrations/synchronous/``,
  ``integrations/turns.py``): a gather at only some ranks returns their own values, and a stream learns its
  turn.
- ``TrainingArguments.__post_init__``, ``Trainer.create_accelerator_and_postprocess`` and
  ``PartialState.on_main_process`` (a trainer with ``members``): only one node is the main process.
- ``train``, ``save_model``, ``evaluate`` and ``predict`` of ``Trainer`` (``Members.per_machine()``): an
  evaluation reads all examples at each rank, and a further Trainer is a single process.
- The constructor of Accelerate's ``PartialState`` (``Members.from_env()``): it would wait for a default group
  of all ranks.
- ``sys.excepthook`` (``Members``): tracebacks name the node; it stays if ``close()`` is called during an
  exception.
- The handlers of SIGINT and SIGTERM, for a moment (model parallel ``gan.attach``): the signal takes effect
  just afterwards, so that no message is lost, and no extrapolated weights are saved.
- A filter of warnings, and a handler of SIGTERM (``gan.attach``): rank 0 steps schedulers without an
  optimizer, and a preempted run saves.

These stay:

- A finder in ``sys.meta_path``, and ``torch.ops.dance`` (``import dance``, ``import dance.operators``): they
  answer only for dance's own names: the former modules that pickles name, and its operators.
- Six entries in torch's safe globals (``gan/builtin/config/``): stored settings have former names.
- DDP's communication hook, which then does not compress (``ddp.attach``): DDP cannot remove a hook.
- A default group without connections, its thread and child process, and the backend ``dance``
  (``Members.per_machine()``): scripts ask it for their rank, and make collective calls after the run.
- ``should_save_on_this_rank`` of transformers' models (a trainer with ``Members.per_machine()``): each
  machine saves, also after the run.
- A second object and class for a prepared model (``integrations/module_alias.py``): scripts expect
  ``model.module``.
- A default group without connections, and the backend ``dance_gan`` (``gan.attach`` under torchrun): torch
  needs a default group, over which libraries must not gather.
- A DDP module's ``no_sync()`` (``dance.attach`` with ``members``): its ranks may be gone.
- A second process group of the same ranks, over gloo (``groups/twins.py``) (``lowrank`` with ``wait``,
  under DDP or beside NCCL, and ``extra_steps``): late messages must not hold up the script's collectives or
  its GPU; the group ends with the default group.
- Models and loaders as a trainer has prepared them (``integrations/``): the script holds them, and shards
  cannot be regrouped.
- A default group of one process, and Accelerate's state that matches it (a trainer with
  ``Members.from_env()``, or whose ranks are not connected): the group of all ranks cannot be formed again.
- The stand-ins of a site's generator, and a refusal in ``state_dict`` of the G-Node's discriminator (model
  parallel ``gan.attach``): the rank lacks these weights, and would silently save wrong ones.
- The mark of the sectors and the digests of a discriminator's constants in an optimizer's ``state_dict``
  (``gan.attach``): a script may save after the run.
- c10d's kernels, methods of ``Work``, and hooks into the life of groups (``compress_all``, ``dance run``):
  the dispatcher takes no lock, and handles outlive the rules; without rules they pass calls on.
- The constructors of gloo and ``Members``, the rendezvous, and ``sys.excepthook`` (``sites/inside.py``): the
  whole process runs under an invitation.
- Younger objects are frozen too, after the script's ``gc.freeze()`` (``base/instances.py``): a caller that
  was not given a DDP module or a scheduler must unfreeze to find a frozen one.
"""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from types import MethodType, ModuleType
from typing import Any

_MISSING = object()


class PatchSet:
    """Changes that `undo`, or the end of a ``with`` block, takes back in reverse order.

    It keeps no patched object alive. A copy or a pickle of it is empty.
    """

    def __init__(self) -> None:
        self._undo_steps: list[Callable[[], object]] = []

    def __reduce__(self) -> tuple[object, ...]:
        return PatchSet, ()

    def __enter__(self) -> PatchSet:
        return self

    def __exit__(self, *_: object) -> None:
        self.undo()

    def undo(self) -> None:
        """Takes all changes back, also after an error in one of them. The set can then be used again."""
        while self._undo_steps:
            step = self._undo_steps.pop()
            try:
                step()
            except BaseException:
                self.undo()
                raise

    def on_undo(self, step: Callable[[], object]) -> None:
        """Makes `undo` call ``step``, such as the ``remove`` of a hook's handle."""
        self._undo_steps.append(step)

    def set(self, owner: object, name: str, value: object) -> None:
        """Sets an attribute of an instance, a class or a module. A value that others set later is kept."""
        previous = vars(owner).get(name, _MISSING)
        self._replace(owner, name, value, get_previous=lambda: previous)

    def _replace(self, owner: object, name: str, value: object, get_previous: Callable[[], object]) -> None:
        self.on_undo(partial(_restore, _refer_to(owner), name, _refer_to(value), get_previous))
        _write(owner, name, value)

    def set_class(self, instance: object, cls: type) -> None:
        """Gives ``instance`` another class. Unlike the other changes, this keeps it alive."""
        self.on_undo(partial(setattr, instance, "__class__", type(instance)))
        instance.__class__ = cls

    def wrap(self, owner: object, name: str, replacement: Callable[..., object]) -> None:
        """Makes calls of ``owner.name`` run ``replacement(original, ...)``.

        The owner is an instance, a class or a module. If others have wrapped or kept the new function, it
        calls only the original after `undo`.
        """
        previous = vars(owner).get(name, _MISSING)
        is_instance = not isinstance(owner, (type, ModuleType))
        # From a class, getattr would strip a method of pybind11 of what binds it.
        original: Any = getattr(owner, name) if is_instance or previous is _MISSING else previous
        switch = _Switch()

        def function(*args: object, **kwargs: object) -> object:
            if is_instance:
                args = args[1:]  # the original is bound already
            if switch.is_on:
                return replacement(original, *args, **kwargs)
            return original(*args, **kwargs)

        wrapper: Any = wraps(getattr(original, "__func__", original))(function)
        if is_instance:
            wrapper = MethodType(wrapper, owner)
        self.on_undo(switch.turn_off)
        # The wrapper keeps `previous` alive, which may refer to the owner.
        self._replace(owner, name, wrapper, get_previous=_refer_to(previous))

    def around(self, owner: object, name: str) -> Callable[[Callable[..., object]], None]:
        """Returns `wrap` as a decorator of the replacement."""
        return partial(self.wrap, owner, name)

    def before(self, owner: object, name: str, action: Callable[[], object]) -> None:
        """Calls ``action`` whenever the method ``name`` of ``owner`` is about to be called."""

        @self.around(owner, name)
        def act_first(original: Callable[..., object], *args: object, **kwargs: object) -> object:
            action()
            return original(*args, **kwargs)

    def after(self, owner: object, name: str, action: Callable[[], object]) -> None:
        """Calls ``action`` whenever the method ``name`` of ``owner`` has returned."""

        @self.around(owner, name)
        def act_last(original: Callable[..., object], *args: object, **kwargs: object) -> object:
            result = original(*args, **kwargs)
            action()
            return result

    def insert(self, owner: object, name: str, index: int, entry: object) -> None:
        """Inserts ``entry`` into the list ``owner.name``, which the owner may replace by another."""
        getattr(owner, name).insert(index, entry)
        self.on_undo(partial(_remove_entry, _refer_to(owner), name, _refer_to(entry)))

    def ignore_warnings(self, message: str) -> None:
        """Ignores matching warnings in all threads, unlike `warnings.catch_warnings`."""
        earlier_filters = list(warnings.filters)
        warnings.filterwarnings("ignore", message)
        new_filter = warnings.filters[0]
        if new_filter not in earlier_filters:
            self.on_undo(partial(_remove_entry, lambda: warnings, "filters", lambda: new_filter))


FOR_PROCESS = PatchSet()
"""The changes of `compress_all` and of invitations, which are never undone: calls and groups outlive both."""


class SharedPatch:
    """Changes that ``install`` makes for the first user, and that are undone when the last one releases them.

    A user that was garbage collected no longer counts, but undoes nothing: that could happen while torch
    iterates over a table of hooks.
    """

    def __init__(self, install: Callable[[PatchSet], None]) -> None:
        self._install = install
        self._users: weakref.WeakSet[object] = weakref.WeakSet()
        self._patches: PatchSet | None = None

    def acquire(self, user: object) -> None:
        """Keeps the changes in place for ``user``; a second call does nothing."""
        self._users.add(user)
        if self._patches is None:
            self._patches = PatchSet()
            self._install(self._patches)

    def release(self, user: object) -> None:
        """Undoes the changes unless another user needs them."""
        self._users.discard(user)
        if self._patches is not None and not self._users:
            self._patches.undo()
            self._patches = None


class _Switch:
    is_on = True

    def turn_off(self) -> None:
        self.is_on = False


def _refer_to(value: object) -> Callable[[], object]:
    """Returns a weak reference to ``value``, or a strong one if its type has none."""
    with suppress(TypeError):
        return weakref.ref(value)
    return lambda: value


def _write(owner: object, name: str, value: object) -> None:
    """Sets or deletes an attribute. It bypasses an instance's ``__setattr__``, which may refuse."""
    if not isinstance(owner, type):
        if value is _MISSING:
            del vars(owner)[name]
        else:
            vars(owner)[name] = value
    elif value is _MISSING:
        delattr(owner, name)
    else:
        setattr(owner, name, value)


def _restore(
    get_owner: Callable[[], object],
    name: str,
    get_value: Callable[[], object],
    get_previous: Callable[[], object],
) -> None:
    """Gives an attribute its previous value back, if it still has the patched one."""
    owner = get_owner()
    if owner is None:
        return
    present_value = vars(owner).get(name, _MISSING)
    has_expired = isinstance(get_value, weakref.ref) and get_value() is None
    if not has_expired and present_value is get_value():
        _write(owner, name, get_previous())


def _remove_entry(get_owner: Callable[[], object], name: str, get_entry: Callable[[], object]) -> None:
    entries = getattr(get_owner(), name, [])
    with suppress(ValueError):  # others have removed it
        entries.remove(get_entry())
