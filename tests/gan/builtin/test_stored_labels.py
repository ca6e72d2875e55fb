"""A resumed run keeps the column of a table that it has trained on, whichever a new run would choose."""

import numpy as np
import pytest

import dance.data
from dance.gan import RunConfig, run


@pytest.mark.medium
@pytest.mark.parametrize("partition", ["iid", "folders"])
def test_a_run_that_took_the_first_column_keeps_it(tmp_path, capsys, partition):
    random = np.random.default_rng(0)
    rows = np.c_[random.integers(100, 110, (60, 64)), np.arange(60) % 2]
    table = tmp_path / "data" / "node-1" / "a.csv"
    table.parent.mkdir(parents=True)
    source = tmp_path / "data" if partition == "folders" else table
    folder = str(tmp_path / "run")

    header = ",".join(["label", *(f"pixel{index}" for index in range(64))])
    np.savetxt(table, rows, "%d", ",", header=header, comments="")
    settings = {"algorithm": "md-gan", "d_nodes": 1, "batch_size": 4, "simulate": True, "evaluate_every": 0}
    run(RunConfig(data=str(source), partition=partition, rounds=1, out=folder, **settings))

    np.savetxt(table, rows, "%d", ",")
    assert dance.data.load(table).labels.tolist() == rows[:, -1].tolist()
    run(RunConfig(resume=folder, rounds=2))
    assert "have changed" not in capsys.readouterr().out
