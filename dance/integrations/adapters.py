"""Finds the adapter for a trainer, without importing its library."""

from __future__ import annotations

from importlib import import_module

from dance.integrations.synchronous.attachment import SynchronousAttachment
from dance.integrations.synchronous.node import Options

# The adapter's module, by library and class name.
_ADAPTERS = {
    ("transformers", "Trainer"): "transformers",
    ("accelerate", "Accelerator"): "accelerate",
    ("lightning", "Trainer"): "lightning",
    ("pytorch_lightning", "Trainer"): "lightning",
}


def find_adapter(trainer: object, *, has_members: bool) -> str:
    """Returns the name of the adapter's module. Raises ValueError for a trainer that cannot be attached."""
    keys = [(cls.__module__.partition(".")[0], cls.__name__) for cls in type(trainer).__mro__]
    adapter = next((_ADAPTERS[key] for key in keys if key in _ADAPTERS), None)
    if adapter is None:
        raise ValueError(
            "attach: expected a transformers.Trainer, an accelerate.Accelerator or a Lightning Trainer, got "
            f"{type(trainer).__name__}; in a loop of your own use dance.ddp.attach or "
            "dance.local_sgd.LocalSGD"
        )
    if getattr(trainer, "_dance_attachment", None) is not None:
        raise ValueError("attach: this trainer is attached already; call attach once for each")
    if has_members and adapter == "lightning":
        raise ValueError(
            "attach: members work with transformers and Accelerate; under Lightning restart with torchrun "
            "--max-restarts, and resume from the last checkpoint"
        )
    return adapter


def attach_node(trainer: object, options: Options) -> SynchronousAttachment:
    """Makes ``trainer`` one node of a run in which all step on their mean gradient."""
    module = import_module(f"dance.integrations.synchronous.{find_adapter(trainer, has_members=True)}")
    attachment: SynchronousAttachment = module.install(trainer, options)
    attachment.patches.set(trainer, "_dance_attachment", attachment)
    return attachment
