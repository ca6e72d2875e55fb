"""`diff` and `digest` for mappings of names to tensors.

Each piece of a tensor becomes a `Job` for the core, which returns its payload and its digests.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from typing import Any

from dance.codecs import _native
from dance.patches import cuda
from dance.patches.elements import PIECE, View, make_views
from dance.patches.jobs import Job, Report, compute_digests, get_address, make_job, sum_reports
from dance.patches.patch import (
    Entry,
    Patch,
    Payload,
    TensorInfo,
    are_comparable,
    digest_infos,
    encode_payloads,
)

_BATCH_NBYTES = 1 << 28  # tensor bytes encoded per call of the core; this bounds copies from a GPU

type _OldAndNew = "tuple[View | None, View]"


def digest(tensors: Mapping[str, Any]) -> str:
    """Computes the digest that identifies a state in patches.

    Args:
        tensors: Names and tensors, as for `diff`.

    Returns:
        32 hex digits that depend on names, dtypes, shapes and bits, but not on order, library or device. It
        detects accidents, not forgeries.

    Raises:
        ValueError: A value is not a dense tensor of a known dtype.

    Example:
        >>> state = dance.patches.digest({"w": torch.ones(8)})
    """
    return digest_infos(compute_infos(make_views(tensors)))


def compute_infos(views: Mapping[str, View]) -> dict[str, TensorInfo]:
    """Returns the dtype, the shape and the digest of each tensor."""
    if not views:
        return {}
    digests = compute_digests(list(views.values()))
    infos = {}
    for (name, view), tensor_digest in zip(views.items(), digests, strict=True):
        infos[name] = TensorInfo(view.dtype, view.shape, tensor_digest)
    return infos


def diff(
    old: Mapping[str, Any], new: Mapping[str, Any], *, metadata: Mapping[str, str] | None = None
) -> Patch:
    """Makes the patch that turns ``old`` into ``new``, bit for bit.

    Args:
        old: Names and tensors of PyTorch (any device) or NumPy. If it is empty, the patch is a full version.
        new: The same after the change. Names may be added or removed, and shapes and dtypes may differ.
            Tensors that are tied in both mappings are stored once.
        metadata: Strings to store in the patch.

    Returns:
        The patch.

    Raises:
        ValueError: A value is not a dense tensor of a known dtype.

    Example:
        >>> old = {"w": torch.randn(1024, dtype=torch.bfloat16)}
        >>> data = dance.patches.diff(old, {"w": old["w"] + 1e-4}).to_bytes()
    """
    old_views = make_views(old)
    new_views = make_views(new)
    first_names = _find_ties(old_views, new_views)

    unique_entries: dict[str, Entry] = {}
    batch: dict[str, _OldAndNew] = {}
    batch_nbytes = 0
    for name, view in new_views.items():
        if first_names[name] != name:
            continue
        batch[name] = _make_readable(old_views.get(name), view)
        batch_nbytes += view.nbytes
        if batch_nbytes >= _BATCH_NBYTES:
            unique_entries.update(_encode_batch(batch))
            batch = {}
            batch_nbytes = 0
    unique_entries.update(_encode_batch(batch))

    entries = {name: unique_entries[first_name] for name, first_name in first_names.items()}
    removed_views = {name: view for name, view in old_views.items() if name not in new_views}
    for name, info in compute_infos(removed_views).items():
        entries[name] = Entry(old=info, new=None, changed=0, payloads=[])
    return Patch(entries, metadata, is_torch=any(view.is_torch for view in new_views.values()))


def _find_ties(old_views: Mapping[str, View], new_views: Mapping[str, View]) -> dict[str, str]:
    """Maps each new name to the first name that is tied to it in both mappings, which is usually itself."""
    first_names = {}
    names_by_memory: dict[Hashable, str] = {}
    for name, new in new_views.items():
        old = old_views.get(name)
        old_key = None if old is None else (old.locate(), old.dtype, old.shape)
        new_key = (new.locate(), new.dtype, new.shape)
        first_names[name] = names_by_memory.setdefault((old_key, new_key), name)
    return first_names


def _make_readable(old: View | None, new: View) -> _OldAndNew:
    """Returns both tensors as they are if a GPU can encode them, and otherwise contiguous in CPU memory."""
    if not new.address:
        views = [new] if old is None else [new, old]
        if cuda.are_on_one_gpu(*views):
            return old, new
    if old is not None:
        old = old.to_host()
    return old, new.to_host()


def _encode_batch(batch: Mapping[str, _OldAndNew]) -> dict[str, Entry]:
    """Returns the entry of each pair of tensors. Those on the CPU are encoded in a single call."""
    cpu_jobs: list[Job] = []
    cpu_slices = {}  # the positions of each tensor's jobs in `cpu_jobs`
    gpu_results = {}
    replaced_views = {}  # old tensors of another dtype or size, which the encoder does not read
    for name, (old, new) in batch.items():
        if old is not None and not are_comparable(old, new):
            replaced_views[name] = old
            jobs = _make_jobs(None, new)
        else:
            jobs = _make_jobs(old, new)
        if new.address or not jobs:
            cpu_slices[name] = slice(len(cpu_jobs), len(cpu_jobs) + len(jobs))
            cpu_jobs += jobs
        else:
            gpu_results[name] = _encode_on_gpu(jobs, new)
    cpu_payloads, cpu_reports = encode_payloads(cpu_jobs)
    replaced_infos = compute_infos(replaced_views)

    entries = {}
    for name, (old, new) in batch.items():
        if name in gpu_results:
            payloads, reports = gpu_results[name]
        else:
            payloads = cpu_payloads[cpu_slices[name]]
            reports = cpu_reports[cpu_slices[name]]
        total = sum_reports(reports)
        old_info = replaced_infos.get(name)
        if old is not None and old_info is None:
            old_info = TensorInfo(old.dtype, old.shape, total.old_digest)
        new_info = TensorInfo(new.dtype, new.shape, total.new_digest)
        entries[name] = Entry(old_info, new_info, total.changed_words, payloads)
    return entries


def _make_jobs(old: View | None, new: View) -> list[Job]:
    """Returns a job for each piece of ``new``."""
    return [
        make_job(new.dtype, new.numel, start, get_address(old, start), get_address(new, start))
        for start in range(0, new.numel, PIECE)
    ]


def _encode_on_gpu(jobs: Sequence[Job], view: View) -> tuple[list[Payload], list[Report]]:
    """Runs ``jobs`` on the device of ``view``. Returns the payload and the report of each."""
    payloads = []
    reports = []
    for job in jobs:
        data, report = cuda.encode(job, view.tensor.device)
        payloads.append(Payload(source=data, offset=0, nbytes=data.size, checksum=_native.crc32c(data)))
        reports.append(report)
    return payloads, reports
