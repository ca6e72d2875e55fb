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
    sources                              which nodes have the same data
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

With ``members`` and ``every`` the trainer is a single process at each node, and only local SGD connects the
nodes. Without ``every`` the adapters in `synchronous` take over.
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

    Call it at all ranks before training starts, and before an Accelerator's ``prepare``. Checkpoints then
    hold the model that all ranks share, and beside it a file of each rank's own state. In a single process it
    changes nothing.

    The trainer's log gets ``dance/bytes_sent``, ``dance/ddp_bytes`` and the estimates of the link, and under
    local SGD also ``dance/wait_s`` and ``dance/drift``. The logger "dance.integrations" prints a summary at
    the start and at the end. A rank's file must be on its machine when you resume. Without it, or with
    another number of ranks, the run continues from the model with zero residuals. To give another codec than
    "lowrank" the look-ahead, pass ``look_ahead="auto"``.

    If the ranks' data differ, an epoch is one pass over the largest dataset, and smaller ones repeat. Pass
    ``own_data`` for streams that cannot be compared, and for equal examples in different orders. Datasets
    that return other values whenever they are read are compared only by length. A resumed run divides the
    data as its checkpoint records; under Accelerate, call ``load_state`` before the loader is prepared. Each
    rank reads the whole of a shared stream, and keeps the batches that DDP would give it. With
    ``dispatch_batches=False`` it reads only its own files of a stream of ``datasets``. Rank 0 sends its
    examples to the others only with ``own_data=False`` or ``dispatch_batches=True``. If the streams differ in
    length, end the loop after a fixed number of steps. Lightning does not divide streams.

    Under local SGD these things change:

    - The model is not wrapped in DDP. It has ``model.module`` all the same, and the names in its state have
      no prefix.
    - Gradients, their clipping, skipped steps and training metrics are each rank's own. Evaluation metrics,
      and those that ReduceLROnPlateau or ModelCheckpoint reads, are equal at all ranks.
    - The ranks average their models before each evaluation and checkpoint, and at the end. Accelerate also
      does so in ``wait_for_everyone`` and ``get_state_dict``. Call `Attachment.sync` before you export the
      model yourself, or evaluate without a prepared loader.
    - When one rank gets SIGTERM or decides to stop, all stop at the step of the fastest. A Trainer with
      ``enable_jit_checkpoint=True`` then saves, and Lightning calls ``on_exception`` or requeues under Slurm.
      A round must be shorter than the time between SIGTERM and SIGKILL.
    - Under transformers and Accelerate, FSDP2 runs within each site, and local SGD between the sites. A site
      is a machine of torchrun, a replica of ParallelismConfig or DistributedConfig, or a row of your own
      mesh.
    - Extra steps take their batches from a second pass over the loader, and Lightning calls neither
      ``on_train_batch_start`` nor ``on_train_batch_end`` for them. Under Accelerate, put ``if
      attached.is_late: continue`` before the code that counts steps, gathers, evaluates or saves.
    - With ``members``, each node reads its whole dataset, beginning with its own share, and evaluates its own
      model. Under Accelerate, let ``attached.states[0].steps`` set the learning rate and end the loop.
    - A collective in every step waits for the link, such as GRPO's rewards, or Lightning's ``max_time`` and
      ``train_time_interval``.

    These are the limits:

    - Accelerate's own LocalSGD is ignored with ``every``. Without it, that class sends the whole model
      uncompressed, so remove it.
    - Large buffers are sent uncompressed. Lightning's ``validate``, ``test`` and ``predict`` broadcast the
      whole model, and a trainer's own FSDP checkpoints may send it too.
    - Accelerate fills the last step of a stream with repeated examples. ``gather_for_metrics`` cannot drop
      them if the stream has no length, its loader has workers, and the model is in training mode or the run
      has ``Members.per_machine()``.
    - Lightning resumes exactly only from the end of an epoch, and without dropout. transformers cannot resume
      a run with DistributedConfig.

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
        return attach_node(trainer, Options.parse(codec, options))
    adapter = find_adapter(trainer, has_members="members" in options)
    attachment = Run(codec, every, options)
    import_module(f"{__name__}.{adapter}").install(trainer, attachment)
    attachment.patches.set(trainer, "_dance_attachment", attachment)
    return attachment
