"""A container's CPU quota, as both versions of Linux's control groups state it."""

import pytest

from dance.base.threads import read_cpu_quota

V1 = {"cpu/docker/a/cpu.cfs_quota_us": "250000\n", "cpu/docker/a/cpu.cfs_period_us": "100000\n"}


@pytest.mark.parametrize(
    ("groups", "files", "quota"),
    [
        ("0::/\n", {"cpu.max": "150000 100000\n"}, 2),
        ("0::/\n", {"cpu.max": "max 100000\n"}, None),
        ("0::/pod/a\n", {"pod/a/cpu.max": "max 100000", "pod/cpu.max": "50000 100000"}, 1),
        ("0::/not/mounted\n", {"cpu.max": "400000 100000"}, 4),
        ("3:cpuset:/\n2:cpu,cpuacct:/docker/a\n", V1, 3),
        ("2:cpu:/docker/a\n", V1 | {"cpu/docker/a/cpu.cfs_quota_us": "-1\n"}, None),
        ("damaged", {}, None),
    ],
)
def test_the_least_quota_counts(tmp_path, groups, files, quota):
    texts = {f"sys/fs/cgroup/{name}": text for name, text in files.items()} | {"proc/self/cgroup": groups}
    for name, text in texts.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert read_cpu_quota(tmp_path) == quota
