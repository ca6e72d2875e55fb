"""The forward passes of the generator at the G-Node.

With BatchNorm, compatible calls are concatenated, so that the statistics cover all sites. So are they if the
script has declared its samples independent. Otherwise each call has the result of a pass of its own, and
many calls of one shape get it from `torch.vmap`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace

import torch
from torch import Tensor, nn

from dance.distributed.devices.pcie import are_finite, read_scalars
from dance.gan.attached.ac_gan.failures import Failures
from dance.gan.attached.ac_gan.passes.graphs import GeneratorParts, Graph, OutputPlace, Outputs, has_graph
from dance.gan.attached.ac_gan.passes.joining import Joining
from dance.gan.attached.ac_gan.passes.mapping import MIN_MAPPED_CALLS, can_map, forbid_side_effects
from dance.gan.attached.ac_gan.passes.versions import BufferBackup
from dance.gan.attached.ac_gan.protocol import Call
from dance.gan.attached.base.modes import CallModes, list_own_attributes
from dance.gan.attached.base.role import USE_DATA_PARALLEL, Notices, Progress
from dance.gan.attached.base.rules import Options
from dance.gan.attached.links.wire import MAX_NUMEL
from dance.gan.common import trees
from dance.state.random_state import get_random_state, set_random_state

_CHECKED_PASSES = 8
_REPEAT_TOLERANCE = 1e-3  # relative; kernels of a GPU need not be deterministic
_CHECKED_REPEATS = 16  # of those that the script has asked for


@dataclass(frozen=True)
class CallTree:
    """The inputs or the output of a call, as `trees.split` returns them."""

    call: Call
    structure: object
    tensors: list[Tensor]
    place: OutputPlace | None = None  # of an output that can take feedback


class ForwardPasses:
    """Runs calls, and records the `Graph` of each pass."""

    def __init__(
        self, generator: nn.Module, failures: Failures, options: Options, progress: Progress
    ) -> None:
        self.parts = GeneratorParts(generator)
        self.joining = Joining(self.parts.modules, options.batch_norm, options.independent_samples)
        self.has_versions = True
        """Whether the caller gives the passes a version of the weights."""
        self.retains = options.extra_steps > 0 and not options.recompute
        """Whether graphs outlast a backward pass, since more feedback may follow."""
        self.may_retain = not options.recompute
        self._generator = generator
        self._failures = failures
        self._recomputes = options.recompute
        self._progress = progress  # a pass may read it as `gan.step`
        self._modes = self.parts.modes
        self._modules = self.parts.modules
        self._device = self.parts.parameters[0].device
        self._has_batch_norm = self.joining.has_batch_norm
        self._notices = Notices()
        self._num_passes = 0
        self._num_repeats = 0
        self._summed_outputs: dict[int, bool] = {}  # for the scalars among the output's tensors

    def run(self, calls: Mapping[int, Call], slow_sites: Collection[int]) -> dict[int, CallTree]:
        """Returns the outputs by site. A call that fails has none, and is recorded as its site's failure."""
        outputs = {}
        groups = self._group_calls(calls, slow_sites)
        if len(calls) > 1 and all(call.modes.training[0] for call in calls.values()):
            all_inputs = [inputs for group in groups for inputs in group.values()]
            self.joining.decide(
                [inputs.tensors for inputs in all_inputs], lambda: self._runs_alone(all_inputs[0].call)
            )
            is_split = len(groups) > 1 and self._has_batch_norm and _are_finite(all_inputs)
            if is_split and self.joining.is_on:
                self.joining.record_split()
            try:
                if is_split or not self.joining.is_on:
                    self.joining.check_classes({site: call.inputs for site, call in calls.items()})
            except ValueError as error:  # separate passes would erase the classes
                for site in calls:
                    self._failures.record(site, "forward pass", error)
                return {}
        for group in groups:
            self._modes.freeze(next(iter(group.values())).call.modes)
            outputs.update(self._run_group(group))
        return outputs

    def _runs_alone(self, call: Call) -> bool:
        """BatchNorm refuses a single image after a global pooling."""
        try:
            self._try_apart([call])
        except Exception as error:
            return not isinstance(error, ValueError)
        return True

    def _try_apart(self, calls: list[Call]) -> Outputs:
        """Returns the outputs of separate passes, which leave no trace."""
        graph = Graph(self.parts, calls[0].modes, lambda: [_cut_off(self.replay(x)).tensors for x in calls])
        graph.keep(None, None)
        with graph.open(retains=False) as outputs:
            return outputs

    def _record(
        self, group: list[CallTree], run_pass: Callable[[list[CallTree]], list[CallTree]]
    ) -> list[CallTree]:
        """Runs one pass, and returns its outputs with their places in its graph."""
        modes = group[0].call.modes
        if not modes.is_grad_enabled:
            return [
                replace(output, tensors=[x.detach() for x in output.tensors]) for output in run_pass(group)
            ]
        step = self._progress.step
        first_values: list[Tensor] = []

        def repeat() -> Outputs:
            with self._progress.rewind(step):
                repeated_outputs = run_pass(group)
            self._check_repeat(first_values, repeated_outputs)
            return [output.tensors for output in repeated_outputs]

        graph = Graph(self.parts, modes, repeat)
        with self.parts.buffers.use_copies() if self.has_versions else nullcontext():
            outputs = run_pass(group)
            version = self.parts.take_snapshot() if self.has_versions else None
        self._name_side_outputs()
        graph.keep(None if self._recomputes else [output.tensors for output in outputs], version)
        if self._num_repeats < _CHECKED_REPEATS or not self._recomputes:
            first_values += _sample_values(outputs)
        return [
            replace(_cut_off(output), place=OutputPlace(graph, position, [x.shape for x in output.tensors]))
            for position, output in enumerate(outputs)
        ]

    def _name_side_outputs(self) -> None:
        """Warns of results that never reach a site, in the first passes and then ever more rarely."""
        self._num_passes += 1
        if self._num_passes > _CHECKED_PASSES and self._num_passes.bit_count() > 1:
            return
        remedy = "If a loss needs that, return it from forward, or compute the loss in gan.add_generator_loss"
        for path, module in self._generator.named_modules(prefix="generator"):
            if module is not self._generator and module._forward_hooks:
                text = f"the forward hook of {path} runs only at rank 0, so no site gets what it collects"
                self._notices.log_once("hook", f"{text}. {remedy}")
            # Weight norm, spectral norm and pruning compute "weight" from parameters such as "weight_orig".
            stems = {name.rpartition("_")[0] for name, _ in module.named_parameters(recurse=False)}
            for name, value in list_own_attributes(module):
                if has_graph(value) and name not in stems:
                    text = f"the attribute {path}.{name} gets a tensor with gradients, but only at rank 0"
                    self._notices.log_once("attribute", f"{text}. {remedy}")

    def _check_repeat(self, first_values: list[Tensor], outputs: list[CallTree]) -> None:
        self._num_repeats += 1
        for first, second in zip(first_values, _sample_values(outputs), strict=False):
            change, size = read_scalars([(first - second).norm(), first.norm()])
            if change > _REPEAT_TOLERANCE * size:
                self.retains = True
                effect = "its gradients are wrong" if self._recomputes else "rank 0 now keeps graphs"
                self._notices.log_once(
                    "repeat",
                    f"the generator gives other samples when its graph is computed again, so {effect}. Draw "
                    "its noise with torch's functions, and keep its state in buffers",
                )

    def _group_calls(
        self, calls: Mapping[int, Call], slow_sites: Collection[int]
    ) -> list[dict[int, CallTree]]:
        """Returns the inputs by site, in groups that one pass may take."""
        site_inputs = {site: CallTree(call, *trees.split(call.inputs)) for site, call in calls.items()}
        if not self.joining.concatenates and not self._may_map(calls):
            return [{site: inputs} for site, inputs in site_inputs.items()]
        all_finite = _are_finite(site_inputs.values())
        keys: list[object] = []
        groups: list[dict[int, CallTree]] = []
        for site, inputs in site_inputs.items():
            key: object = site
            if _is_batch(inputs.tensors) and (all_finite or _are_finite([inputs])):
                key = self._make_key(inputs, site in slow_sites)
            if key not in keys:
                keys.append(key)
                groups.append({})
            groups[keys.index(key)][site] = inputs
        return groups

    def _make_key(self, inputs: CallTree, is_slow: bool) -> list[object]:
        """Returns the properties in which the calls of one pass agree."""
        modes = inputs.call.modes
        if modes.attributes:  # those that would change nothing here must not separate the calls
            modes = self._modes.drop_current_attributes(modes)
        row_types = [(tensor.shape[1:], tensor.dtype, tensor.device) for tensor in inputs.tensors]
        key: list[object] = [repr(inputs.structure), row_types, modes]  # as text, 1 differs from 1.0
        if not self._has_batch_norm:  # late feedback would need a second backward pass over all rows
            key.append(is_slow)
        if not self.joining.concatenates:
            key.append(len(inputs.tensors[0]))
        return key

    def _may_map(self, calls: Mapping[int, Call]) -> bool:
        is_autocast = any(call.modes.autocast_dtype is not None for call in calls.values())
        is_worthwhile = self.joining.is_on and len(calls) >= MIN_MAPPED_CALLS
        return is_worthwhile and not is_autocast and not self._recomputes and can_map(self._modules)

    def _run_group(self, group: Mapping[int, CallTree]) -> dict[int, CallTree]:
        """Runs compatible calls in one pass. If that fails, it leaves out those that also fail alone."""
        calls = {site: inputs.call for site, inputs in group.items()}
        if len(calls) < (2 if self.joining.concatenates else MIN_MAPPED_CALLS) or not self.joining.is_on:
            return self._run_separately(calls)
        # A generator that cannot take joint calls must draw the random numbers of separate passes.
        random_state = None if self.joining.has_succeeded else get_random_state(self._device)
        run_jointly = self._run_concatenated if self.joining.concatenates else self._run_mapped
        try:
            outputs = self._record(list(group.values()), run_jointly)
        except Exception as error:
            joint_error = error.with_traceback(None)  # whose frames hold activations
        else:
            if not self._has_batch_norm or outputs[0].call.modes.training[0]:
                self.joining.record_success()
            return dict(zip(group, outputs, strict=True))
        if random_state is not None:
            set_random_state(random_state, self._device)
        buffers = BufferBackup(self._modules)
        separate_outputs = self._run_separately(calls)
        if len(separate_outputs) == len(group):  # as for a generator with a fixed batch size
            self.joining.record_failure(joint_error)
        elif self._has_batch_norm:
            buffers.restore()
            return self._run_group({site: group[site] for site in separate_outputs})
        return separate_outputs

    def _run_concatenated(self, group: list[CallTree]) -> list[CallTree]:
        """Runs the calls as one batch, and splits the output."""
        batch_sizes = [inputs.tensors[0].shape[0] for inputs in group]
        columns = zip(*(inputs.tensors for inputs in group), strict=True)
        joint_inputs = replace(group[0], tensors=[torch.cat(column) for column in columns])
        with self._enter_pass(joint_inputs.call.modes):
            output = self._call_generator(joint_inputs)
            if not self._has_batch_norm:
                _refuse_overflow(output.tensors)
            chunks = []
            for index, tensor in enumerate(output.tensors):
                if tensor.numel() != 1:
                    chunks.append(tensor.split_with_sizes(batch_sizes))
                elif tensor.is_floating_point() and self._is_sum(group, index, tensor):
                    chunks.append(tuple(tensor * (size / sum(batch_sizes)) for size in batch_sizes))
                else:
                    chunks.append((tensor,) * len(group))
        return _distribute(group, output.structure, chunks)

    def _run_mapped(self, group: list[CallTree]) -> list[CallTree]:
        """Runs the calls under `torch.vmap`. It raises if the result could differ from separate passes."""
        structures = []

        def call_generator(*tensors: Tensor) -> list[Tensor]:
            output = self._call_generator(replace(group[0], tensors=list(tensors)))
            structures.append(output.structure)
            return output.tensors

        columns = zip(*(inputs.tensors for inputs in group), strict=True)
        with self._enter_pass(group[0].call.modes) as buffers, forbid_side_effects(self._modules):
            outputs = torch.vmap(call_generator, randomness="different")(*map(torch.stack, columns))
            buffers.check_unchanged()
            _refuse_overflow(outputs)
        return _distribute(group, structures[0], [tensor.unbind() for tensor in outputs])

    def _is_sum(self, group: list[CallTree], index: int, scalar: Tensor) -> bool:
        """Returns whether a scalar output is nearer to the sum of separate passes than to their mean."""
        if index not in self._summed_outputs and scalar.item() != 0:
            outputs = self._try_apart([inputs.call for inputs in group])
            total = sum(read_scalars(tensors[index].detach().sum() for tensors in outputs))
            is_sum = abs(scalar.item() - total) < abs(scalar.item() - total / len(group))
            self._summed_outputs[index] = is_sum
        return self._summed_outputs.get(index, False)

    def _run_separately(self, calls: Mapping[int, Call]) -> dict[int, CallTree]:
        """Returns the outputs of the calls that succeed in a pass of their own, and records the others."""
        outputs = {}
        for site, call in calls.items():
            with self._failures.catch(site, "forward pass"):
                [outputs[site]] = self._record([CallTree(call, *trees.split(call.inputs))], self._run_alone)
        return outputs

    def run_aside(self, call: Call) -> CallTree:
        """Runs a call that will get no feedback."""
        [output] = self._run_alone([CallTree(call, *trees.split(call.inputs))])
        return _cut_off(output)

    def replay(self, call: Call) -> CallTree:
        """Runs an earlier call again by itself, and leaves the buffers as they are."""
        buffers = BufferBackup(self._modules)
        [output] = self._run_alone([CallTree(call, *trees.split(call.inputs))])
        buffers.restore()
        return output

    def _run_alone(self, group: list[CallTree]) -> list[CallTree]:
        """Returns the output of one call.

        If a site's NaN or infinity reaches the output, it must not spoil the generator for all. The buffers
        are then restored, and the output is cut off from the graph.
        """
        [inputs] = group
        call = inputs.call
        if call.random_state is not None:
            set_random_state(call.random_state, self._device)
        inputs = replace(inputs, tensors=[tensor.clone() for tensor in inputs.tensors])  # it may change them
        has_finite_inputs = _are_finite([inputs])
        with self._enter_pass(call.modes) as buffers:
            output = self._call_generator(inputs)
        _check_size(output)
        if has_finite_inputs or _are_finite([output]):  # masks hold infinities, and do no harm
            return [output]
        buffers.restore()
        return [_cut_off(output)]

    @contextmanager
    def _enter_pass(self, modes: CallModes) -> Iterator[BufferBackup]:
        """Applies a site's modes within a block, and restores the buffers if the block fails."""
        buffers = BufferBackup(self._modules, self.parts.buffers.find_backups())
        with self._modes.apply(modes), _check_gpu_labels(self._modules):
            try:
                yield buffers
            except Exception:
                buffers.restore()
                raise

    def _call_generator(self, inputs: CallTree) -> CallTree:
        args, kwargs = trees.join(inputs.structure, inputs.tensors)
        generator = self._generator
        # The hooks of the module itself run at the site, but `generator.compile()` wraps only `__call__`.
        has_hooks = generator._forward_hooks or generator._forward_pre_hooks
        forward = generator.forward if has_hooks or generator._compiled_call_impl is None else generator
        output = forward(*args, **kwargs)
        try:
            return CallTree(inputs.call, *trees.split(output))
        except ValueError as error:
            raise RuntimeError(
                f"attach: the generator returned {error}, which cannot travel to a site; return tensors, "
                f"numbers and strings in lists, tuples, dicts or dataclasses, or {USE_DATA_PARALLEL}"
            ) from None


def _cut_off(output: CallTree) -> CallTree:
    leaves = [tensor.detach().requires_grad_(tensor.requires_grad) for tensor in output.tensors]
    return replace(output, tensors=leaves)


def _sample_values(outputs: list[CallTree]) -> list[Tensor]:
    """Returns a copy of the middle row of each differentiable tensor of the first call."""
    tensors = [tensor.detach() for tensor in outputs[0].tensors if tensor.requires_grad and tensor.numel()]
    return [tensor[tuple(size // 2 for size in tensor.shape[:-1])].clone() for tensor in tensors]


def _distribute(group: list[CallTree], structure: object, chunks: list[tuple[Tensor, ...]]) -> list[CallTree]:
    """Returns the output of each call, given each tensor of a joint output in one chunk for each call."""
    return [
        _check_size(CallTree(inputs.call, structure, [parts[index] for parts in chunks]))
        for index, inputs in enumerate(group)
    ]


def _refuse_overflow(joint_outputs: list[Tensor]) -> None:
    if not are_finite(joint_outputs):
        raise FloatingPointError("one site's overflow would spoil the gradients of all")


def _check_size(output: CallTree) -> CallTree:
    numel = sum(map(Tensor.numel, output.tensors))
    if numel > MAX_NUMEL:
        raise ValueError(f"attach: the output has {numel:,} elements, the limit is 2^28; use smaller batches")
    return output


def _is_batch(inputs: list[Tensor]) -> bool:
    """Returns whether there are inputs, and all have a first dimension of the same size."""
    batch_shapes = {tensor.shape[:1] for tensor in inputs}
    return len(batch_shapes) == 1 and inputs[0].dim() > 0


def _are_finite(call_trees: Iterable[CallTree]) -> bool:
    return are_finite(tensor for tree in call_trees for tensor in tree.tensors)


@contextmanager
def _check_gpu_labels(modules: Sequence[nn.Module]) -> Iterator[None]:
    """Checks the indices of embeddings on a GPU, where a bad one would make the device unusable."""
    with ExitStack() as hooks:
        for module in modules:
            if type(module) is nn.Embedding and module.weight.is_cuda:
                hooks.enter_context(module.register_forward_pre_hook(_check_labels))
        yield


def _check_labels(embedding: nn.Embedding, args: tuple[Tensor, ...]) -> None:
    if not args or not args[0].numel():
        return
    for label in read_scalars([args[0].min(), args[0].max()]):
        if not 0 <= label < embedding.num_embeddings:
            raise IndexError(f"index {label:.0f} is out of range in {embedding}")
