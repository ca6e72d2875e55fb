"""The trainers of TRL that gather metrics in every step."""

from __future__ import annotations

from typing import Any

import pytest
import torch
import torch.distributed as dist
from trainers import (
    arguments,
    at_ranks,
    llama,
    weights,
)

from benchmarks.outside import tcp_bytes
from dance.integrations import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def fine_tuned(rank: int, method: str) -> Any:
    import datasets
    import tokenizers
    import trl
    from transformers import LlamaForSequenceClassification, PreTrainedTokenizerFast, TrainerCallback

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(i): i for i in range(32)}, "0"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, eos_token="1", pad_token="0")
    tokens = torch.randint(2, 32, (3, 32, 6), generator=torch.Generator().manual_seed(0)).tolist()
    texts = ([" ".join(map(str, row)) + " " for row in column] for column in tokens)
    columns = dict(zip(("prompt", "chosen", "rejected"), texts, strict=True))
    data = datasets.Dataset.from_dict({"input_ids": tokens[0]} if method == "SFT" else columns)
    wire, ends = [], []

    class Watch(TrainerCallback):
        def on_step_end(self, *_, **__):
            wire.append(tcp_bytes())

    for checkpoint in (None, "out/checkpoint-5"):
        more = {"max_steps": 8, "save_strategy": "steps", "save_steps": 5, "logging_steps": 1, "bf16": False}
        given = {"model": llama(), "ref_model": llama()} if method == "DPO" else {"model": llama()}
        if method == "Reward":
            given["model"].config.num_labels = 1
            given["model"] = LlamaForSequenceClassification(given["model"].config)
        given |= {"args": arguments(kind=getattr(trl, f"{method}Config"), **more), "train_dataset": data}
        trainer = getattr(trl, f"{method}Trainer")(**given, processing_class=tokenizer, callbacks=[Watch()])
        attach(trainer, every=4)
        trainer.train(resume_from_checkpoint=checkpoint)
        ends.append(weights(trainer.model))
        dist.barrier()
    return wire, ends, trainer.state.log_history[0]


@pytest.mark.parametrize("method", ["SFT", "DPO", "Reward"])
@pytest.mark.sampled(1)
def test_it_sends_nothing_between_rounds_and_resumes_exactly(method: str) -> None:
    first, second = at_ranks(fine_tuned, method)
    wire, ends, log = first.found
    assert first.warned == ""
    assert wire[0] == wire[2] < wire[3]
    assert ends == second.found[1] == [ends[0]] * 2
    assert method != "SFT" or log["num_tokens"] == 2 * 2 * 6
    assert "dance/bytes_sent" in log
