"""One run of a method: its training, its scores, and its time over each link."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache

from benchmarks.own_gan.images import load_dataset, load_test_images
from benchmarks.own_gan.records import encode_preview
from benchmarks.own_gan.scores import compute_frechet_distance, draw_samples
from benchmarks.own_gan.tasks import Task
from benchmarks.paper.clock import Cost, RecordedLink
from benchmarks.paper.methods import METHODS
from benchmarks.paper.records import Record
from dance.gan.builtin.metrics.judge import Judge
from dance.gan.builtin.metrics.network import cached_network, features_of

SAMPLES = 1000
KID_SAMPLES = 200
STARTS = 4  # places in a trace at which a run begins
_PREVIEW_SAMPLES = 10


@dataclass(frozen=True, kw_only=True)
class Run:
    task: Task
    method: str
    seed: int

    def __str__(self) -> str:
        return f"{self.task.data}, seed {self.seed}, {self.method}, learning rate {self.task.learning_rate:g}"

    def is_among(self, records: Sequence[Record]) -> bool:
        key = (self.task.data, self.method, self.seed, self.task.learning_rate)
        return any((run.data, run.method, run.seed, run.learning_rate) == key for run in records)

    def measure(self) -> Record:
        start_s = time.process_time()
        method = METHODS[self.method]
        task = replace(self.task, sites=method.sites)
        outcome = method.train(task, self.seed)
        steps = [task.steps * percent // 100 for percent in task.snapshot_percents]

        test = load_test_images(task)
        network, _ = cached_network(load_dataset(task.data), seed=0, folder=None, on_training=None)
        real_features = features_of(network, test.pixels)
        distances = []
        for snapshot in outcome.snapshots:
            samples = draw_samples(task, snapshot, test.conditions[:SAMPLES])
            distances.append(compute_frechet_distance(features_of(network, samples), real_features))
        stride = SAMPLES // _PREVIEW_SAMPLES  # so that all pooled generators appear

        return Record(
            data=task.data,
            method=self.method,
            seed=self.seed,
            learning_rate=task.learning_rate,
            steps=steps,
            distances=[round(distance, 2) for distance in distances],
            nbytes=[
                round(outcome.nbytes * (1 if method.sends_once else step / task.steps)) for step in steps
            ],
            kid=round(_load_judge(task.data).evaluate(samples).kid, 3),
            step_cpu_s=round(outcome.timings["step_cpu_s"], 5),
            cpu_s=round(time.process_time() - start_s + outcome.timings.get("cpu_s", 0.0), 1),
            notes=outcome.notes,
            preview=encode_preview(samples[stride // 2 :: stride]) if self.seed == 0 else "",
        )


def add_times(record: Record, links: Sequence[RecordedLink]) -> Record:
    """Returns the record with its times over ``links``, and over no others."""
    method = METHODS[record.method]
    end = Cost(nbytes=record.nbytes[-1] if method.sends_once else 0)
    step_nbytes = (record.nbytes[-1] - end.nbytes) / record.steps[-1]
    step = Cost(cpu_s=record.step_cpu_s, round_trips=method.round_trips, nbytes=step_nbytes)
    times_s = {}
    for link in links:
        seconds = link.time_run(step, end, record.steps, starts=STARTS)
        times_s[link.name] = [round(time_s, 2) for time_s in seconds]
    return replace(record, times_s=times_s)


@cache
def _load_judge(data: str) -> Judge:
    return Judge(None, load_dataset(data).test_images, count=KID_SAMPLES)
