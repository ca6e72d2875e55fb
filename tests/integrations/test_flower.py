"""The Flower recipe, as its docstring prints it, in Flower's own loop over rounds."""

from __future__ import annotations

import importlib
from pathlib import Path

import numpy as np
import pytest
import torch
from docstrings import list_examples

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
ROUNDS = 3
STEP = 0.01  # the most that a client changes a weight in a round


class Clients:
    """A grid that hands messages to a `ClientApp` in this process, and counts the bytes of the replies."""

    def __init__(self, app):
        from flwr.app import Context, RecordDict

        self.app = app
        self.contexts = {node: Context(1, node, {}, RecordDict(), {}) for node in (2, 3)}
        self.nbytes = 0

    def get_node_ids(self):
        return list(self.contexts)

    def send_and_receive(self, messages, timeout=None):
        replies = [self.app(message, self.contexts[message.metadata.dst_node_id]) for message in messages]
        self.nbytes += sum(reply.content["arrays"].count_bytes() for reply in replies)
        return replies


def federate(mods, strategy_class):
    from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(512, 64), torch.nn.BatchNorm1d(64))
    app = ClientApp()

    @app.train(mods=mods)
    def train(message, context):
        """Its changes do not depend on the weights, so that only the codec separates two runs."""
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        torch.manual_seed(context.node_id)
        model[0].weight.data += STEP * torch.rand(64, 512)
        for _ in range(100):
            model[1](torch.randn(16, 64) * torch.logspace(-2, 1, 64))
        content = {"arrays": ArrayRecord(model.state_dict()), "metrics": MetricRecord({"num-examples": 16})}
        return Message(RecordDict(content), reply_to=message)

    clients = Clients(app)
    result = strategy_class(fraction_evaluate=0.0).start(clients, ArrayRecord(model.state_dict()), ROUNDS)
    return {name: array.numpy() for name, array in result.arrays.items()}, clients.nbytes


def test_the_recipe_compresses_weights_and_keeps_batch_norm_exact(monkeypatch) -> None:
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    pytest.importorskip("flwr")
    from flwr.clientapp import ClientApp
    from flwr.serverapp.strategy import FedAvg
    from flwr.supercore.task_identity import TaskIdentity

    TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1  # as Flower's runtime does
    monkeypatch.syspath_prepend(ROOT / "examples" / "flower")
    recipe = {"app": ClientApp()}
    (example,) = list_examples(importlib.import_module("flower_compression"))
    exec(example, recipe)

    expected, plain_nbytes = federate([], FedAvg)
    arrays, nbytes = federate([recipe["compress"]], recipe["Compressed"])
    assert nbytes < 0.3 * plain_nbytes
    # With error feedback only the last rounding remains: half a level of a change and its residual.
    np.testing.assert_allclose(arrays.pop("0.weight"), expected["0.weight"], rtol=0, atol=1.01 * STEP / 254)
    for name, array in arrays.items():
        np.testing.assert_array_equal(array, expected[name])
