"""`dance.integrations.attach` under the real trainers, crossed with what people combine it with."""

from __future__ import annotations

import copy
import os
import warnings
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from docstrings import list_examples
from trainers import at_ranks, in_host

from benchmarks.outside import tcp_bytes
from dance import PeerError
from dance.integrations import attach
from dance.local_sgd import LocalSGD

pytestmark = [pytest.mark.processes, pytest.mark.slow]

STEPS, SAVED = 12, 6
LOCAL = {"every": 4, "codec": "int8"}
WAYS: dict[str, dict[str, Any]] = {
    "gradients": {"codec": "topk:ratio=0.1", "min_bytes": 0},
    "local": LOCAL,
    "delay": {"every": 4, "delay": 2, "codec": "eden:bits=2"},
    "low memory": {"every": 4, "delay": 1, "low_memory": True},
}
# Trainer, way, and what else is on.
CASES = [
    *(("transformers", way, "") for way in WAYS),
    ("transformers", "gradients", "lora checkpointing accumulation"),
    ("transformers", "delay", "lora checkpointing accumulation"),
    ("transformers", "local", "bf16 accumulation"),
    ("transformers", "delay", "weights16"),
    ("transformers", "local", "subclass stream"),
    ("transformers", "gradients", "evaluated"),
    *((trainer, way, "") for trainer in ("accelerate", "lightning") for way in ("gradients", "local")),
    *((trainer, "delay", "lora checkpointing accumulation bf16") for trainer in ("accelerate", "lightning")),
    *((trainer, "delay", "three") for trainer in ("transformers", "accelerate", "lightning")),
    ("transformers", "gradients", "three"),
    *(("transformers", way, "lora sites") for way in ("gradients", "delay")),
]


def language_model(extras: str) -> torch.nn.Module:
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    dropout = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
    config = GPT2Config(
        vocab_size=300, n_positions=8, n_embd=64, n_layer=1, n_head=2, use_cache=False, **dropout
    )
    model = GPT2LMHeadModel(config).to(torch.bfloat16 if "weights16" in extras else torch.float32)
    if "checkpointing" in extras:
        model.gradient_checkpointing_enable({"use_reentrant": False})
    if "lora" in extras:
        from peft import LoraConfig, get_peft_model

        torch.manual_seed(dist.get_rank())  # the adapters differ, as they do without a common seed
        model = get_peft_model(
            model, LoraConfig(r=32, target_modules=["c_attn", "c_fc"], fan_in_fan_out=True)
        )
    return model


def texts(count: int) -> list[dict[str, torch.Tensor]]:
    tokens = torch.randint(300, (count, 8), generator=torch.Generator().manual_seed(1))
    return [{"input_ids": row, "labels": row} for row in tokens]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(texts(200))


def trained(model: torch.nn.Module) -> torch.Tensor:
    return torch.cat([each.detach().flatten().float() for each in model.parameters() if each.requires_grad])


class Run:
    """What one run shows: the weights at some moments, and the kernel's byte count after each step."""

    def __init__(self) -> None:
        self.wire: dict[int, int] = {}
        self.seen: dict[str, torch.Tensor] = {}
        dist.barrier()
        self.before = tcp_bytes()

    def stepped(self, step: int) -> None:
        self.wire[step] = tcp_bytes() - self.before

    def end(self, model: torch.nn.Module, attachment: Any) -> Run:
        self.seen["end"], self.counted = trained(model), attachment.bytes_sent
        dist.barrier()
        self.total = tcp_bytes() - self.before
        return self


def with_transformers(way: dict[str, Any] | None, extras: str, out: Path, resume: Path | None) -> Run:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    model = language_model(extras)

    class Watch(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            run.stepped(state.global_step)
            if "lost" in extras and (state.global_step, dist.get_rank()) == (SAVED + 1, 2):
                raise ConnectionAbortedError

        def on_evaluate(self, args, state, control, **_):
            run.seen[f"evaluated {state.global_step}"] = trained(model)

        def on_save(self, args, state, control, **_):
            run.seen[f"saved {state.global_step}"] = trained(model)

    class Subclass(Trainer):
        def compute_loss(self, *args, **options):
            return super().compute_loss(*args, **options)

    args = TrainingArguments(
        str(out),
        use_cpu=True,
        ddp_backend="gloo",
        max_steps=STEPS,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2 if "accumulation" in extras else 1,
        bf16="bf16" in extras,
        learning_rate=1e-2,
        warmup_steps=2,
        lr_scheduler_type="cosine",
        logging_steps=1,
        eval_strategy="steps",
        eval_steps=9,
        save_steps=SAVED,
        report_to=[],
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
    )
    data = Stream() if "stream" in extras else texts(8 * dist.get_world_size())
    kind = Subclass if "subclass" in extras else Trainer
    trainer = kind(model=model, args=args, train_dataset=data, eval_dataset=texts(4), callbacks=[Watch()])
    attachment = attach(trainer, **way)
    if "evaluated" in extras:
        run = Run()
        trainer.evaluate()
    run = Run()
    trainer.train(resume and str(resume / f"checkpoint-{SAVED}"))
    return run.end(model, attachment)


def with_accelerate(way: dict[str, Any], extras: str, out: Path, resume: Path | None) -> Run:
    from accelerate import Accelerator

    accumulation, model = 2 if "accumulation" in extras else 1, language_model(extras)
    precision = "bf16" if "bf16" in extras else "no"
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=accumulation, mixed_precision=precision)
    matrices, rest = ([p for p in model.parameters() if (p.dim() == 2) is kind] for kind in (True, False))
    optimizers = torch.optim.AdamW(matrices, 1e-2), torch.optim.SGD(rest, 1e-2, momentum=0.9)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizers[0], 0.95)
    run = Run()
    attachment = attach(accelerator, **way)
    wrapped, schedule, *optimizers = accelerator.prepare(model, schedule, *optimizers)
    if resume:
        accelerator.load_state(str(resume))
    tokens = torch.stack([each["labels"] for each in texts(300)]).view(3, -1, 2, 8)[dist.get_rank()]
    for step in range(SAVED + 1 if resume else 1, STEPS + 1):
        for x in tokens[step * accumulation : (step + 1) * accumulation]:
            with accelerator.accumulate(wrapped):
                accelerator.backward(wrapped(input_ids=x, labels=x).loss)
                for optimizer in optimizers:
                    optimizer.step()
                    optimizer.zero_grad()
                schedule.step()
        run.stepped(step)
        if step == SAVED:
            accelerator.save_state(str(out))
            run.seen[f"saved {step}"] = trained(model)
    accelerator.wait_for_everyone()
    return run.end(model, attachment)


def with_lightning(way: dict[str, Any], extras: str, out: Path, resume: Path | None) -> Run:
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.plugins.environments import LightningEnvironment

    accumulation = 2 if "accumulation" in extras else 1

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = language_model(extras)

        def training_step(self, batch, index):
            loss = self.model(**batch).loss
            self.log("loss", loss, sync_dist=True)
            return loss

        def on_train_batch_end(self, *_):
            run.stepped(self.global_step)

        def validation_step(self, batch, index):
            run.seen[f"evaluated {self.global_step}"] = trained(self)

        def on_save_checkpoint(self, checkpoint):
            run.seen[f"saved {self.global_step}"] = trained(self)

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 1e-2)
            schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=dist.get_world_size(),
        strategy="ddp",
        plugins=[LightningEnvironment()],
        max_epochs=2,
        accumulate_grad_batches=accumulation,
        precision="bf16-mixed" if "bf16" in extras else "32-true",
        num_sanity_val_steps=0,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[ModelCheckpoint(out, "{step}", save_top_k=-1)],
    )
    attachment, module = attach(trainer, **way), Module()
    counts = 2 * dist.get_world_size() * SAVED * accumulation, 4
    loaders = (torch.utils.data.DataLoader(texts(count), 2) for count in counts)
    run = Run()
    trainer.fit(module, *loaders, ckpt_path=resume and resume / f"step={SAVED}.ckpt")
    return run.end(module, attachment)


# What a loop under Accelerate does, and the rounds that the first model has then completed.
LOOPS = {
    "optimizers in another order": 3,
    "idle last optimizer": 2,
    "optimizer of a new layer": 2,
    "free_memory": 3,
    "save_model": 3,
    "prepared again": 3,
    "prepared again without attach": 3,
}


def looped(how: str, out: Path) -> Run:
    from accelerate import Accelerator

    torch.manual_seed(dist.get_rank())
    accelerator, run = Accelerator(cpu=True), Run()
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    attachment = attach(accelerator, every=2)
    accelerator.prepare(model)
    local = attachment.states[0]
    if how == "optimizer of a new layer":
        model[1] = torch.nn.Linear(4, 3)
    first, last = (torch.optim.SGD(each.parameters(), 0.1) for each in model)
    first = first if how == "optimizer of a new layer" else accelerator.prepare(first)
    last = accelerator.prepare(last)
    optimizers = {"optimizers in another order": (last, first), "idle last optimizer": (first,)}
    for _ in range(4 if "optimizer" in how else 5):
        accelerator.backward(model(torch.randn(2, 4)).square().mean())
        for optimizer in optimizers.get(how, (first, last)):
            optimizer.step()
            optimizer.zero_grad()
    if how == "free_memory":
        accelerator.free_memory()
    elif how == "save_model":
        accelerator.save_model(model, out)
    else:
        attachment.sync()
    if how == "prepared again":
        assert accelerator.prepare(model).module is model
        assert attachment.states == [local]
    run.seen["end"], run.rounds = trained(model), local.round
    if how == "prepared again without attach":
        run.wrapper = type(Accelerator(cpu=True).prepare(model)).__name__
    return run


def saved_by_lightning(out: Path) -> Run:
    """Each rank names checkpoints after its own metric, epochs end early, and one is resumed as on SLURM."""
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.plugins.environments import LightningEnvironment

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 4)

        def on_train_batch_start(self, batch, index):
            return -1 if index == 1 else None

        def training_step(self, batch, index):
            self.log("own", float(self.global_rank))
            return self.layer(batch).square().mean()

        def on_train_epoch_end(self):
            run.mean = float(self.trainer.strategy.reduce(torch.tensor(float(self.global_rank))))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def fitted(epochs: int, resume: str | None) -> Any:
        trainer = lightning.Trainer(
            accelerator="cpu",
            devices=2,
            strategy="ddp",
            plugins=[LightningEnvironment()],
            max_epochs=epochs,
            default_root_dir=out,
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            callbacks=[ModelCheckpoint(out / "named", "{epoch}-{own:.0f}")],
        )
        attach(trainer, every=4)
        trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(8, 4)), ckpt_path=resume)
        return trainer

    run = Run()
    fitted(2, None).save_checkpoint(out / "hpc_ckpt_1.ckpt")
    run.names = sorted(each.name for each in (out / "named").iterdir())
    run.resumed = Path(fitted(3, "hpc").ckpt_path).name
    return run


TRAINERS = {"transformers": with_transformers, "accelerate": with_accelerate, "lightning": with_lightning}


def fresh(train: Any, *args: Any) -> tuple[dict[str, Any], list[str]]:
    """Returns what a run has seen, as plain values, and the warnings of dance."""
    from accelerate.state import AcceleratorState, GradientState

    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()
    os.environ.pop("ACCELERATE_MIXED_PRECISION", None)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        run = train(*copy.deepcopy(args))
    said = [str(each.message) for each in caught if str(each.message).startswith(("attach", "local_sgd"))]
    found = {**vars(run), "seen": {name: each.numpy() for name, each in run.seen.items()}}
    return found, [each for each in said if "after sync()" not in each]


def train_and_resume(rank: int, trainer: str, way: str, extras: str) -> tuple[Any, Any]:
    train = partial(fresh, TRAINERS[trainer], WAYS[way], extras)
    first, second = Path("first").resolve(), Path("second").resolve()
    return train(first, None), train(second, first)


def resume_without_a_file(rank: int, trainer: str) -> Any:
    train = partial(fresh, TRAINERS[trainer], LOCAL, "")
    first, second = Path("first").resolve(), Path("second").resolve()
    train(first, None)
    for path in first.rglob("*dance_rank1*") if rank else ():
        path.unlink()
    return train(second, first)


def lose_a_rank(rank: int) -> tuple[type, list[str]]:
    with pytest.raises((ConnectionAbortedError, PeerError)) as caught:
        fresh(with_transformers, LOCAL, "lost", Path("out"), None)
    dist.destroy_process_group()
    return caught.type, sorted(path.name for path in Path("out").glob("checkpoint-*/dance_*"))


def call_fresh(rank: int, train: Any, *args: Any) -> Any:
    return fresh(train, *args, Path("out").resolve())


def import_models() -> None:
    for name in ("transformers.models.gpt2.modeling_gpt2", "peft"):
        import_module(name)


@cache
def ran(function: Any, *args: Any, world: int = 2, site: int | None = None) -> list[Any]:
    """Returns the result of each rank, from one run for all tests that ask."""
    in_host(import_models)
    return [rank.found for rank in at_ranks(function, *args, world=world, site=site)]


def ran_case(case: tuple[str, str, str]) -> list[Any]:
    if "sites" in case[2]:
        return ran(train_and_resume, *case, world=4, site=2)
    return ran(train_and_resume, *case, world=3 if "three" in case[2] else 2)


each_case = pytest.mark.parametrize("case", CASES, ids=" ".join)


@each_case
@pytest.mark.sampled(4)
def test_ranks_save_evaluate_and_end_with_one_model(case) -> None:
    one, *others = (whole["seen"] for (whole, _), _ in ran_case(case))
    for other in others:
        assert {"end", f"saved {SAVED}"} <= one.keys() == other.keys()
        assert all(one[name].tobytes() == other[name].tobytes() for name in one)
    assert (one["end"] != one[f"saved {SAVED}"]).any()


@each_case
def test_a_run_resumed_into_another_folder_equals_the_uninterrupted_one(case) -> None:
    for (whole, said), (resumed, said_again) in ran_case(case):
        assert resumed["seen"]["end"].tobytes() == whole["seen"]["end"].tobytes()
        assert said == said_again == []


@pytest.mark.parametrize("case", [each for each in CASES if each[1] == "local"], ids=" ".join)
def test_nothing_crosses_the_link_between_rounds(case) -> None:
    for (whole, _), _ in ran_case(case):
        wire = whole["wire"]
        assert wire[1] == wire[2] == wire[3] < wire[4]
        assert wire[1] < 20_000  # the model has 280 kB


@each_case
def test_bytes_are_those_that_the_kernel_counts(case) -> None:
    for (whole, _), _ in ran_case(case):
        # The trainer itself sends a few kilobytes when it starts, evaluates and saves; DDP some in each step.
        trainer_nbytes = 40_000 if case[1] == "gradients" else 20_000
        assert 0.95 * whole["counted"] <= whole["total"]
        if "sites" not in case[2]:  # whose traffic within a site is not counted
            assert whole["total"] <= 1.05 * whole["counted"] + trainer_nbytes


@pytest.mark.parametrize("trainer", TRAINERS)
def test_a_checkpoint_without_the_file_of_a_rank_resumes_with_a_warning(trainer: str) -> None:
    (one, said), (two, _) = ran(resume_without_a_file, trainer)
    assert one["seen"]["end"].tobytes() == two["seen"]["end"].tobytes()
    assert "rank 1 lacks its own state" in said[0]


@pytest.mark.parametrize("how", LOOPS)
def test_loops_under_accelerate_end_with_one_model(how: str) -> None:
    (one, said), (two, _) = ran(call_fresh, looped, how)
    assert one["seen"]["end"].tobytes() == two["seen"]["end"].tobytes()
    assert (one["rounds"], said) == (LOOPS[how], [])


def test_a_later_trainer_without_local_sgd_wraps_the_model_in_ddp() -> None:
    for run, _ in ran(call_fresh, looped, "prepared again without attach"):
        assert run["wrapper"] == "DistributedDataParallel"


def test_lightning_finds_the_files_of_all_ranks_and_reduces_after_a_skipped_batch() -> None:
    for run, said in ran(call_fresh, saved_by_lightning):
        assert run["names"] == [f"epoch=1-own=0.ckpt{end}" for end in ("", ".dance_rank0", ".dance_rank1")]
        assert (run["resumed"], run["mean"], said) == ("hpc_ckpt_1.ckpt", 0.5, [])


def test_a_lost_rank_ends_the_others_and_leaves_the_last_checkpoint_whole() -> None:
    (first, saved), (second, _), (lost, _) = ran(lose_a_rank, world=3)
    assert issubclass(first, PeerError)
    assert issubclass(second, PeerError)
    assert lost is ConnectionAbortedError
    assert saved == [f"dance_rank{rank}.pt" for rank in range(3)]


def test_the_muon_recipe_finds_the_inner_matrices() -> None:
    from transformers import LlamaConfig, LlamaForCausalLM

    _, recipe = list_examples(LocalSGD)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2, "num_hidden_layers": 2}
    # GPT-2 has four matrices a block, Llama seven.
    for model, count in (
        (language_model(""), 4),
        (LlamaForCausalLM(LlamaConfig(vocab_size=50, **sizes)), 14),
    ):
        names = {"torch": torch, "model": model}
        exec(recipe.partition("others = ")[0], names)
        outer = model.get_input_embeddings().weight, model.get_output_embeddings().weight
        assert len(names["inner"]) == count
        assert {*names["inner"]}.isdisjoint(outer)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"delay": 5}, "'delay'; it needs every="),
        ({"every": 20, "rules": {}}, "leave every out"),
        ({"every": 20, "dely": 5}, "there are delay"),
        ({"every": 20, "own_data": "yes"}, "True, False or None, got 'yes'"),
        ({"every": 0}, "at least 1"),
        ({"every": 20, "codec": "int9"}, "int9"),
        ({"codec": "int9"}, "int9"),
    ],
)
def test_wrong_options_are_refused_at_once(options, words) -> None:
    kind = type("Accelerator", (), {"__module__": "accelerate"})
    with pytest.raises(ValueError, match=words):
        attach(kind(), **options)


def test_other_objects_are_refused_with_what_to_use() -> None:
    with pytest.raises(ValueError, match=r"got Linear; .*dance\.ddp\.attach"):
        attach(torch.nn.Linear(1, 1))
