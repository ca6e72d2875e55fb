"""Runs small programs under the real trainers, in ranks forked from one process that has imported them."""

from __future__ import annotations

import faulthandler
import gc
import importlib.util
import multiprocessing
import os
import pickle
import sys
import tempfile
import traceback
import warnings
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from functools import cache
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from processes import HANGS_S, forkserver, prepare

from dance.integrations import attach

LINE: dict[str, Any] = {"every": 4, "delay": 2, "codec": "eden:bits=2"}
_LIBRARIES = (
    "transformers.trainer",
    "transformers.models.llama.modeling_llama",
    "lightning",
    "datasets",
    "trl.trainer.sft_trainer",
    "torch.distributed.checkpoint.state_dict",
)


@dataclass
class Rank:
    """What a rank has returned, the warnings of `attach`, and the lines that it has shown."""

    found: Any
    warned: str
    lines: list[str]


def at_ranks(function: Callable[..., Any], *args: Any, world: int = 2, site: int | None = None) -> list[Rank]:
    """Calls ``function(rank, *args)`` at gloo ranks in an empty folder; ``site`` of them share a machine."""
    return _host().submit(_forked, function, args, world, site or world).result()


def in_host(function: Callable[..., Any], *args: Any) -> Any:
    """Returns ``function(*args)`` from the process that has imported the trainers, and may fork."""
    return _host().submit(function, *args).result()


@cache
def _host() -> ProcessPoolExecutor:
    return ProcessPoolExecutor(1, forkserver(), _import_libraries)


def hide_deepspeed() -> None:
    """Saves the seconds that Accelerate takes to import DeepSpeed wherever that is installed."""
    sys.modules.setdefault("deepspeed", None)


def _import_libraries() -> None:
    prepare()
    hide_deepspeed()
    gc.disable()
    for name in _LIBRARIES:
        if importlib.util.find_spec(name.partition(".")[0]):  # `make test` installs neither TRL nor datasets
            importlib.import_module(name)
    gc.freeze()


def _forked(function: Callable[..., Any], args: Any, world: int, site: int) -> list[Rank]:
    with tempfile.TemporaryDirectory() as name:
        folder, context = Path(name), multiprocessing.get_context("fork")
        ranks = [
            context.Process(target=_main, args=(function, args, r, world, site, folder)) for r in range(world)
        ]
        for each in ranks:
            each.start()
        for each in ranks:
            each.join()
        logs = [(folder / f"log{rank}").read_text() for rank in range(world)]
        assert not any(each.exitcode for each in ranks), "\n".join(each[-5000:] for each in logs)
        lines = ([line for line in log.splitlines() if line.startswith("dance: ")] for log in logs)
        return [
            Rank(*pickle.loads((folder / f"found{r}").read_bytes()), each) for r, each in enumerate(lines)
        ]


def _main(function: Callable[..., Any], args: Any, rank: int, world: int, site: int, folder: Path) -> None:
    torch.set_num_threads(1)  # renews torch's pool after the fork, before threads that load weights use it
    os.chdir(folder)
    log = os.open(f"log{rank}", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    for stream in (1, 2):
        os.dup2(log, stream)
    faulthandler.dump_traceback_later(HANGS_S, exit=True)
    place = {"RANK": rank, "LOCAL_RANK": rank % site, "GROUP_RANK": rank // site}
    sizes = {"WORLD_SIZE": world, "LOCAL_WORLD_SIZE": site, "MASTER_PORT": 0, "OMP_NUM_THREADS": 1}
    os.environ.update({k: str(v) for k, v in (place | sizes).items()}, MASTER_ADDR="127.0.0.1")
    torch.manual_seed(0)
    timeout = timedelta(seconds=2 * HANGS_S)
    dist.init_process_group("gloo", f"file://{folder}/store", timeout, world, rank)
    try:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            found = function(rank, *args)
        warned = "\n".join(text for each in caught if (text := str(each.message)).startswith("attach"))
        (folder / f"found{rank}").write_bytes(pickle.dumps((found, warned)))
        if dist.is_initialized():
            dist.barrier()
    except BaseException:
        traceback.print_exc()
        sys.stderr.flush()
        os._exit(1)


class Net(torch.nn.Module):
    """A small model that notes the ids of the examples that it has seen."""

    width = 16

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(8, self.width), torch.nn.Tanh(), torch.nn.Linear(self.width, 8)
        )
        self.seen: dict[bool, list[int]] = {True: [], False: []}  # by mode

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        self.seen[self.training] += labels.tolist()
        out = self.layers(x)
        return {"loss": (out - x.flip(1)).square().mean(), "logits": out}


def rows(count: int, first: int = 0) -> list[dict[str, Any]]:
    """Returns examples whose labels are their ids."""
    values = torch.randn(count, 8, generator=torch.Generator().manual_seed(first))
    return [{"x": x, "labels": first + index} for index, x in enumerate(values)]


def arguments(folder: str = "out", kind: Any = None, **more: Any) -> Any:
    from transformers import TrainingArguments

    usual = {"use_cpu": True, "ddp_backend": "gloo", "report_to": [], "disable_tqdm": True}
    usual |= {"per_device_train_batch_size": 2, "per_device_eval_batch_size": 2, "learning_rate": 0.01}
    return (kind or TrainingArguments)(folder, **usual | {"save_strategy": "no"} | more)


def weights(model: torch.nn.Module) -> list[float]:
    whole = (each.full_tensor() if hasattr(each, "device_mesh") else each for each in model.parameters())
    return torch.cat([each.detach().flatten() for each in whole]).tolist()


def llama(vocab_size: int = 32) -> Any:
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 30, "num_attention_heads": 2, "num_hidden_layers": 1}
    return LlamaForCausalLM(LlamaConfig(vocab_size=vocab_size, use_cache=False, **sizes))


def trainer_of(data: Any, line: Any = LINE, evaluated: Any = None, callbacks: Any = None, **more: Any) -> Any:
    from transformers import Trainer

    trainer = Trainer(Net(), arguments(**more), None, data, evaluated, callbacks=callbacks)
    trainer.attached = attach(trainer, **line) if line else None
    return trainer


def prepared(line: Any = LINE, optimizer: Any = torch.optim.AdamW, **options: Any) -> Any:
    from accelerate import Accelerator

    accelerator, model = Accelerator(cpu=True, **options), Net()
    accelerator.attached = attach(accelerator, **line)
    return accelerator, *accelerator.prepare(model, optimizer(model.parameters(), lr=0.01))


def take_step(accelerator: Any, model: Any, optimizer: Any, step: int) -> torch.Tensor:
    x = rows(1, 2 * step + accelerator.process_index)[0]["x"][None]
    loss = model(x, torch.zeros(1))["loss"]
    accelerator.backward(loss)
    optimizer.step()
    optimizer.zero_grad()
    return loss.detach()


def lit(
    *callbacks: Any, line: Any = LINE, step: Any = None, optimizer: Any = torch.optim.AdamW, **more: Any
) -> Any:
    """Returns a Lightning trainer and its module, which calls ``step`` in each training step."""
    import lightning
    from lightning.pytorch.plugins.environments import LightningEnvironment

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def training_step(self, batch, index):
            if step:
                step(self)
            return self.net(**batch)["loss"]

        def validation_step(self, batch, index):
            self.net(**batch)

        def configure_optimizers(self):
            return optimizer(self.parameters(), lr=0.01)

    quiet = dict.fromkeys(
        ("logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"), False
    )
    options = {"accelerator": "cpu", "devices": 2, "strategy": "ddp", "num_sanity_val_steps": 0}
    options |= {"plugins": [LightningEnvironment()], "callbacks": [*callbacks]}
    trainer = lightning.Trainer(**quiet | options | more)
    if line:
        attach(trainer, **line)
    return trainer, Module()
