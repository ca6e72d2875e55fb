"""FL-GAN in Flower, in float32. It uses `start_server`, since the newer runtime sleeps between its polls."""

from __future__ import annotations

import logging
import os
import sys
import time

import numpy as np
import torch
from numpy.typing import NDArray

from benchmarks.paper.runs import Course, Run
from benchmarks.paper.shaped import Field, run_on_links

EVERY = 50  # steps between two averages, which take seconds in float32
_SERVER_START_S = 3.0
Arrays = list[NDArray[np.float32]]


def train_in_flower(run: Run) -> Course:
    os.environ.update(FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1", no_grpc_proxy="10.77.0.1")
    return run_on_links(run, _train, has_server=True)


def _train(field: Field, rank: int) -> None:
    from flwr import client, common, server

    logging.getLogger("flwr").setLevel(logging.ERROR)
    nets = field.nets
    task = field.run.task
    address = f"{field.bed.address(0)}:{field.bed.port}"
    states = [*nets.g.state_dict().values(), *nets.d.state_dict().values()]
    tensors = [tensor for tensor in states if tensor.is_floating_point()]

    def write(arrays: Arrays) -> None:
        for tensor, array in zip(tensors, arrays, strict=True):
            tensor.copy_(torch.as_tensor(array))

    class Site(client.NumPyClient):
        def fit(self, arrays: Arrays, _: object) -> tuple[Arrays, int, dict[str, float]]:
            write(arrays)
            for _ in range(EVERY):
                nets.step(field.images[rank - 1].draw(task.site_batch))
            return [tensor.numpy() for tensor in tensors], 1, {}

    def end_round(number: int, arrays: Arrays, _: object) -> None:
        if number == 0:
            sites.wait_for(task.sites)
            field.start_clock()
            return
        write(arrays)
        for _ in range(EVERY):
            field.count_step()

    if rank > 0:
        time.sleep(_SERVER_START_S)
        client.start_client(server_address=address, client=Site().to_client(), insecure=True)
        return
    sites = server.SimpleClientManager()
    strategy = server.strategy.FedAvg(
        min_fit_clients=task.sites,
        min_available_clients=task.sites,
        fraction_evaluate=0,
        evaluate_fn=end_round,
        initial_parameters=common.ndarrays_to_parameters([tensor.numpy() for tensor in tensors]),
    )
    config = server.ServerConfig(num_rounds=sys.maxsize)
    server.start_server(server_address=address, config=config, strategy=strategy, client_manager=sites)
