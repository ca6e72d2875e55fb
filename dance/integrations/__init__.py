"""Compressed communication in one line: `attach` for the trainers of transformers, Accelerate and Lightning,
and `compress_all` for any torch.distributed program.

    adapters, options, attachment, run   the choice of an adapter, and what all of them share
    transformers, callbacks              the adapter for a Trainer; `transformers_division` reads its resume
    accelerate, accelerate_steps         the adapter for an Accelerator, and the ends of its steps
    preparing, loaders, gathers          an Accelerator's models, loaders and collectives
    lightning, lightning_steps           the adapter for Lightning, and its extra steps
    lightning_checkpoints                each rank's file; `lightning_metrics` has the logged values
    own_data, fingerprints, division     which ranks have the same data, and how they divide it
    extra_batches, stream_evaluation     the batches of extra steps, and evaluation on unequal streams
    streams, turns                       the shares of a stream, and the order in which nodes read their data
    members                              a node's trainer and the main process
    accelerate_members                   its part for an Accelerator; `transformers_members` is for a Trainer
    module_alias                         ``model.module`` of a model without DDP
    averaging, agreement                 syncs, and agreement between ranks at different steps
    checkpoints, sharded, patching       rank files, models under FSDP2, and replaced methods
    report                               a run's output
    migration                            the pickles of earlier releases
    any_program                          `compress_all`

Terms:

- An *adapter* connects one kind of trainer to a `Run`, which holds the state of one call of `attach`.
- A run ``is_local`` if it uses local SGD instead of compressed gradients. Its ``states`` hold the object that
  does either, for each model.
- To *sync* is to average the ranks' models now, outside of the schedule.
- Ranks have *own data* if their datasets differ. Each then reads all of its dataset instead of a part.

With ``members`` the trainer is a single process at each node, and only dance connects the nodes: by local
SGD, or without ``every`` by the adapters in `synchronous`.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any, Literal, overload

from dance.errors import needed_by

with needed_by(__name__):
    from dance.distributed.members import Members
    from dance.integrations.adapters import attach_node, find_adapter
    from dance.integrations.any_program.compression import Compression, compress_all
    from dance.integrations.any_program.traffic import Traffic
    from dance.integrations.attachment import Attachment
    from dance.integrations.run import Run
    from dance.integrations.synchronous.attachment import SynchronousAttachment
    from dance.integrations.synchronous.node import Options
    from dance.integrations.synchronous.scheduled_node import ScheduledNode

__all__ = ["Attachment", "Compression", "SynchronousAttachment", "Traffic", "attach", "compress_all"]


@overload
def attach(
    trainer: Any, codec: Any = None, *, every: None = None, members: Members, **options: Any
) -> SynchronousAttachment: ...


@overload
def attach(
    trainer: Any, codec: Any = None, *, every: int | Literal["auto"] | None = None, **options: Any
) -> Attachment: ...


def attach(
    trainer: Any, codec: Any = None, *, every: int | Literal["auto"] | None = None, **options: Any
) -> Attachment:
    """Makes ``trainer`` compress its gradients or, with ``every``, run local SGD.

    Call it at all ranks before training starts. Checkpoints then hold the model that all ranks share, and
    beside it a file of each rank's own state. In a single process it changes nothing.

    Example:
        >>> trainer = transformers.Trainer(model=model, args=args, train_dataset=data)
        >>> dance.integrations.attach(trainer, codec="lowrank")
        >>> trainer.train()

    Args:
        trainer: A `transformers.Trainer` or a subclass, an `accelerate.Accelerator`, or a Lightning
            `Trainer`.
        codec: A codec, its string or a policy; for gradients "lowrank" is recommended. By default "auto"
            for gradients, and "int8" for local SGD.
        every: Optimizer steps in a round of local SGD, or "auto".
        **options: Those of `dance.local_sgd.LocalSGD` with ``every``, else of `dance.ddp.CompressionState`
            or, for a model under FSDP2, of `dance.fsdp.attach`. And ``own_data``: whether each rank reads all
            of its dataset; by default ranks divide their datasets if these have the same examples. With
            ``members`` and without ``every``, those of `dance.synchronous.attach`: the run then sends
            "lowrank" gradients by default, and survives lost nodes. There ``equal_buffers=False`` averages
            the buffers that change in every tenth step, instead of in all.

    Returns:
        The attachment, which has the figures of the run and can average the ranks' models on demand. Its
        `Attachment.close` restores the trainer.

    Raises:
        ValueError: For another kind of trainer, one under DeepSpeed, FSDP1 or tensor parallelism, one that is
            already attached or lacks a method that the adapter needs, and for invalid options. Also for one
            that is not distributed although several processes were launched.
    """
    if options.get("members") is None:
        options.pop("members", None)
    if "members" in options and every is None:
        return attach_node(trainer, Options.parse(codec, options), ScheduledNode)
    adapter = find_adapter(trainer, has_members="members" in options)
    attachment = Run(codec, every, options)
    import_module(f"{__name__}.{adapter}").install(trainer, attachment)
    attachment.patches.set(trainer, "_dance_attachment", attachment)
    return attachment
