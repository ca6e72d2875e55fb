"""`AttachedGan`, the object through which a script takes part in a run.

It delegates to a `Role`, which does this rank's communication, and a `Loop`, which yields the batches.
"""

from __future__ import annotations

import atexit
import math
import sys
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import closing
from copy import deepcopy
from functools import partial
from typing import Any, Literal, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from dance.base.patching import PatchSet
from dance.batch_norm import SampleNorms
from dance.codecs.base import check_choice
from dance.distributed.groups.connections import link_stats
from dance.errors import PeerError
from dance.gan.attached.base.codecs import Tolerance
from dance.gan.attached.base.loaders import count_samples, get_length
from dance.gan.attached.base.role import GIVE_MAIN_DATA, LOG, MAIN_RANK, Notices, Role
from dance.gan.attached.base.sampler import GeneratorTurn, Sampler
from dance.gan.attached.batches import Batches
from dance.gan.attached.builder import RoleBuilder
from dance.gan.attached.cluster.attendance import Attendance
from dance.gan.attached.cluster.private_world import find_script_group
from dance.gan.attached.history import History
from dance.gan.attached.loop import Loop
from dance.gan.attached.rescue import Rescue, allow_saving, forbid_saving
from dance.gan.attached.saving.migration import convert_gan_state
from dance.gan.attached.saving.script_state import ScriptState
from dance.gan.attached.step_watch import GeneratorLosses, LossFunction, StepWatch
from dance.gan.common.torch_defaults import use_eval_mode
from dance.gan.scores.at_sites.evaluator import Evaluator, Moment, Task
from dance.gan.scores.at_sites.table import Scores
from dance.gan.scores.features import Dinov2
from dance.gan.scores.scorer import OwnFeatures, Scorer
from dance.state.optimizer_states import Stateful
from dance.state.random_state import get_random_state, set_random_state
from dance.state.wrappers import unwrap_optimizer

_STATE_VERSION = 1


class AttachedGan:
    """A rank of a GAN that trains over sites; `attach` returns it.

    Attributes:
        rank: This rank. Use it to choose the site's data and seed.
    """

    def __init__(self, role: Role, builder: RoleBuilder, weight: float | str) -> None:
        self.rank = builder.rank
        self._builder = builder
        self._generator = builder.generators.modules[0]
        self._turn = GeneratorTurn(self._generator, builder.generators.trained_parameters())
        self._rescue = Rescue(self._generator)
        self._inputs: object = None
        self._weight = weight
        self._is_served = builder.options.is_model_parallel
        self._has_peers_as_main = self.rank == MAIN_RANK and not builder.is_alone
        self._attendance = Attendance() if builder.cluster is None else builder.cluster.attendance
        self._is_closed = False
        self._has_served = role.has_joined
        self._has_trained_here = False
        self._notices = Notices()
        self._sample_norms = SampleNorms(builder.discriminators.modules)
        self._take_role(role)
        self._history = History(role, logs=self._has_peers_as_main)
        if builder.link is not None:
            builder.link.restart_trace(self._history.start_s)
        g_optimizer = builder.generators.optimizers[0] if self._is_served else None
        self._losses = GeneratorLosses(lambda: self._role.generator_step, g_optimizer)
        self._dinov2 = Dinov2(role.models.device)
        self._evaluator = Evaluator(self.rank, builder.board, is_served=self._is_served)
        self._patches = PatchSet()
        if self._has_peers_as_main:  # it may take no steps of its own, but the script steps its schedulers
            self._patches.ignore_warnings(r"Detected call of `lr_scheduler\.step\(\)` before")
        # The hook is global, since it also looks for optimizers that the script has not passed.
        self._patches.on_undo(register_optimizer_step_pre_hook(self._before_step).remove)
        atexit.register(self._close_at_exit)
        if not role.takes_data and role.progress.step > 0:
            forbid_saving(builder.discriminators, self._rescue)

    def _take_role(self, role: Role) -> None:
        """Builds all that belongs to a role. Rank 0 takes a second one if it becomes a site."""
        role.sectors.rank = self.rank
        self._role = role
        self._match = torch.compiler.disable(role.match)  # type: ignore[no-untyped-call]
        builder = self._builder
        lasting_notes = None if builder.members is None else builder.notes  # sites can return to such a run
        self._script = ScriptState(role, builder.models, builder.checkpoints, lasting_notes)
        self._loop = Loop(
            role, self._script, self._sample_norms, builder.checkpoints, builder.resumed_batches
        )
        joint_models = builder.generators if self._is_served else role.models
        joint_optimizers = () if builder.is_alone else joint_models.optimizers
        self._steps = StepWatch(role, self._loop, joint_optimizers, self._rescue_generator)

    def _before_step(self, optimizer: Optimizer, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        self._steps.before_step(optimizer, args, kwargs)
        self._history.record_if_due()  # rank 0 steps its optimizer even if it runs no loop

    def _rescue_generator(self) -> str:
        has_unsaved_work = self.rank == MAIN_RANK and self.step > 0 and self._builder.checkpoints is None
        return self._rescue.save() if has_unsaved_work else ""

    def _become_site(self) -> None:
        """Makes a rank 0 that has data a site. The others learn of it when their next epoch begins."""
        if self._role.takes_data or self._is_closed:
            return
        if self._has_served:
            raise ValueError(
                f"attach: rank 0 has a loader in epoch {self._loop.epoch}, but has begun this run without "
                f"one; pass None in every epoch, or main_has_data=True to attach{self._rescue_generator()}"
            )
        self._take_role(self._builder.add_main_site(self._role))
        self._history.role = self._role

    def _publish_length(self, loader: Iterable[object] | None, length: int | None) -> Callable[[], int]:
        """Tells the other ranks the length of ``loader``, and returns the function that finds the epoch's."""
        length = self._loop.batch_counts.find_length(loader, length)
        if self._builder.lengths is not None and not self._is_closed:
            self._builder.lengths.publish(self.epoch, length if self._role.takes_data else 0)
        return partial(self._count_batches, length)

    def _count_batches(self, length: int | None) -> int:
        if length is None:
            raise TypeError("attach: the epoch has no length, because the loader has none")
        if self._builder.lengths is None:
            return length
        return self._builder.lengths.find_longest(self.epoch, length, self._role.stats()["nodes"])

    def _compute_weight(self, loader: Iterable[object], length: int | None) -> float:
        """Returns this rank's share: 0 without data, and otherwise the ``weight`` of `attach`."""
        if length == 0:
            return 0.0
        if not isinstance(self._weight, str):
            return self._weight
        if num_samples := count_samples(loader):
            return num_samples
        if length is None:
            raise ValueError('attach: weight="data" needs a loader with a length; pass its number of samples')
        self._notices.log_once(
            "samples",
            f'weight="data" cannot count the samples of a {type(loader).__name__}, and takes its {length} '
            "batches. Unless all sites do so with equal batches, pass the number of samples as weight",
        )
        return length

    def _open_loader(self, loader: Iterable[object] | None) -> int | None:
        """Returns the length of ``loader``, if it has one."""
        length = 0 if loader is None else get_length(loader)
        if length != 0:
            self._become_site()
        return length

    @property
    def is_main(self) -> bool:
        """Whether this is rank 0, which has the generator in either layout."""
        if self._loop.missed_end is not None:  # the script is about to save an outdated generator
            raise self._loop.missed_end
        main_has_data = self._builder.is_alone or self._role.is_main_a_site
        if self._loop.in_body and not main_has_data and self.rank != MAIN_RANK:
            raise ValueError(
                "attach: this loop reads gan.is_main, but rank 0 has no data and never runs the loop's body, "
                "so code under `if gan.is_main:` would run nowhere. Move it after the loop over gan.batches, "
                f"or into a hook of g_optimizer's step; or {GIVE_MAIN_DATA}"
            )
        return self.rank == MAIN_RANK

    @property
    def has_data(self) -> bool:
        """Whether the latest loop over `batches` has yielded a batch here; log its losses only then."""
        return self._loop.has_data

    @property
    def is_late(self) -> bool:
        """Whether this batch is one of the ``extra_steps``; do not count it, or step a scheduler after it."""
        return self._role.is_late

    @property
    def epoch(self) -> int:
        """The number of loops over `batches` that have ended; a resumed script starts with this epoch."""
        return self._loop.epoch

    @property
    def step(self) -> int:
        """The number of the run's steps before this batch; compute schedules from it.

        It is equal at all ranks, also after a resume or a return. An extra step repeats the last number.
        """
        return self._role.progress.step

    def randn(self, *size: int | Sequence[int], **options: Any) -> Tensor:
        """Draws the generator's noise from this site's sector of the standard normal distribution.

        Use it in the training step. The sectors of all sites add up to the whole distribution, so sample the
        trained generator with `torch.randn`. Sites get independent noise even if their seeds are equal. It is
        `torch.randn` if there is one site, at a rank without data, and before the run's first batch.

        Args:
            size: The shape, as for `torch.randn`. The batch comes first, or second in a stack of up to four.
            options: The keywords of `torch.randn`, such as ``dtype``, ``device`` and ``generator``.

        Returns:
            The noise.

        Raises:
            ValueError: The dtype is complex.

        Example::

            fake = generator(gan.randn(len(real), 100, 1, 1, device=real.device))
        """
        noise = self._role.sectors.randn(*size, **options)
        if self._role.guard is not None:
            self._role.guard.note_noise(noise)
        return noise

    def batches[T](self, loader: Iterable[T] | None) -> Batches[T]:
        """Yields the batches of one epoch. All ranks loop over it equally often.

        The epoch lasts as long as the longest loader of any site, and shorter loaders start again. An endless
        loader makes an endless epoch: leave it with ``break``, or pass ``itertools.islice(loader, steps)``.
        Every rank with a loader is a site. It yields nothing at the others, which serve or follow the sites.

        ``len(gan.batches(loader))`` is the length of a whole epoch, and does not begin one.
        If you keep the iterator and stop early, call its ``close()`` before you save.

        Args:
            loader: This site's batches, with or without a length; None at a rank without data.

        Raises:
            PeerError: A rank was lost, and the run cannot continue without it.
            RunEndedError: The others have ended the run while this rank was away.
            ValueError: The sites were resumed but rank 0 was not, or the only process has no loader.
        """
        length = self._open_loader(loader)
        return Batches(self._run_epoch(loader, length, None), self._publish_length(loader, length))

    def samples[T](
        self,
        loader: Iterable[T] | None,
        inputs: Callable[[T], object],
        *,
        autocast: torch.dtype | None = None,
    ) -> Batches[tuple[T, Any]]:
        """Yields the batches of one epoch as `batches` does, each with the generator's output for it.

        With a pipeline, as by default, it reads the loader and calls ``inputs`` some steps ahead, and copies
        the tensors that they reuse. Otherwise it just calls the generator, or the first one of a list. If the
        script freezes it between two steps, or sets it to eval mode, the call has the state of its last turn.
        A loader without a length that ends before the others sits out ``lag + 1`` steps. Feedback in flight
        is dropped when a site is lost or returns.

        Args:
            loader: This site's batches, with or without a length; None at a rank without data.
            inputs: Takes a batch, and returns the generator's arguments, such as noise, labels or images: one
                tensor, a tuple of positional arguments, or a dict of keyword arguments.
            autocast: The dtype of `torch.autocast` for the generator, which runs before the loop's body.

        Raises:
            PeerError: A rank was lost, and the run cannot continue without it.
            ValueError: ``inputs`` is no function, or ``autocast`` no dtype of 16 bits.

        Example::

            for real, fake in gan.samples(loader, inputs=lambda real: gan.randn(len(real), 64)):
                ...  # the usual step, without its call of the generator
        """
        sampler = Sampler(self._generator, inputs, autocast, self._turn)
        length = self._open_loader(loader)
        batches = self._run_epoch(loader, length, sampler)
        return Batches(self._add_samples(batches, sampler), self._publish_length(loader, length))

    def match[T](
        self,
        real: T,
        *,
        max_error: float | None = None,
        rounding: Literal["stochastic", "nearest"] = "stochastic",
    ) -> T:
        """Gives real images the rounding that this step's samples had on their way, which allows coarse ones.

        Call it in each step, after the generator, and use the result in all losses. The rounding then tells
        the discriminator nothing, and a perfect sample has no reconstruction loss. Under ``codec="auto"``,
        samples and feedback then take as few bits as the link needs, and may leave the range of the data.

        Args:
            real: A batch in the shape and the units of the samples. For several outputs, call it for each, or
                pass a list, tuple or dict. Tensors that fit no output, such as labels, stay as they are.
            max_error: Bounds the root mean square error of later samples, in the units of ``real``. A
                perceptual loss needs about 1.5 % of the data's range.
            rounding: "nearest" suits discriminators on pretrained features, which see the noise of
                "stochastic". It erases faint detail, and so harms reconstruction losses.

        Returns:
            The rounded images, through which gradients pass unchanged; ``real`` itself if nothing was
            rounded, as at a site that trains with Opacus.

        Raises:
            ValueError: ``max_error`` is not positive, or ``rounding`` is unknown.

        Example::

            for real, fake in gan.samples(loader, inputs=lambda real: gan.randn(len(real), 64)):
                real = gan.match(real)
        """
        if max_error is not None and not max_error > 0:
            raise ValueError(
                f"attach: expected max_error to be positive, got {max_error!r}; for exact samples pass "
                'codec={"image": "none"} to attach'
            )
        check_choice("attach", "rounding", rounding, ("stochastic", "nearest"))
        if not self._loop.in_body or self._script.is_private:  # its statistics would leave without noise
            return real
        tolerance = Tolerance(float(max_error or math.inf), is_stochastic=rounding == "stochastic")
        return cast(T, self._match(real, tolerance))

    @property
    def inputs(self) -> Any:
        """What the function ``inputs`` of `samples` has returned for this batch, such as random labels."""
        return self._inputs

    def preview(self, *args: object, **kwargs: object) -> Any:
        """Calls the generator in eval mode and without gradients, at any rank, in or between epochs.

        A site that lacks the generator waits for rank 0, and gets uncompressed samples.

        Args:
            args: The generator's positional arguments.
            kwargs: Its keyword arguments.

        Returns:
            Its output.

        Example::

            save_image(gan.preview(fixed_noise), "samples.png")
        """
        if self._is_closed and self._is_served and self.rank != MAIN_RANK:
            raise ValueError(
                "attach: this GAN is closed, and only rank 0 has the generator; call gan.preview before "
                "gan.close(), or under `if gan.is_main:`"
            )
        with torch.no_grad(), use_eval_mode(self._generator):
            return self._generator(*args, **kwargs)

    def evaluate(
        self,
        held_out: object,
        inputs: Callable[[Any], object] | None = None,
        *,
        generator: nn.Module | None = None,
        train: object = None,
        count: int = 1000,
        features: Callable[[Tensor], Tensor] | None = None,
        value_range: tuple[float, float] = (-1.0, 1.0),
        share: bool = True,
    ) -> Scores:
        """Scores the generator against the images of every site. All ranks call it, between two epochs.

        A site sends only the generator's inputs and its scores. Sites that are away are left out, and the
        global random generators keep their states.

        Args:
            held_out: At least ten images that this site has not trained on: a tensor, a pair of images and
                labels, a Dataset or a loader. None at a rank that gives no scores.
            inputs: As for `samples`. Its batches have the labels of ``held_out``, and NaN for all pixels.
            generator: Another network to score, such as a moving average. In the model parallel layout only
                that of rank 0 runs.
            train: This site's training images in one of those forms, for the test for copies.
            count: The samples for each site, from 10 to 5,000.
            features: Maps a batch of images to a row for each, equally at all ranks. The default is DINOv2,
                which needs transformers and is downloaded once.
            value_range: The values of black and white.
            share: Whether the others get this site's scores. They are in `Scores.own` in any case.

        Returns:
            The scores of all sites, with their mean and the worst site.

        Raises:
            ValueError: It was called inside the loop, the images do not fit the samples or ``value_range``,
                or ``inputs`` uses their pixels.
            UnavailableError: DINOv2 is missing.

        Example::

            scores = gan.evaluate(held_out, lambda real: gan.randn(len(real), 64), train=images)
            if gan.is_main:
                print(scores)
        """
        self._leave_epoch("gan.evaluate")
        task = Task(
            held_out=held_out,
            train=train,
            inputs=inputs,
            generator=self._generator if generator is None else generator,
            scorer=Scorer(self._dinov2 if features is None else OwnFeatures(features), value_range),
            count=count,
            share=share,
        )
        return self._evaluator.evaluate(task, self._describe_moment())

    def ask(
        self,
        question: Callable[[int], object] | None = None,
        answer: Callable[[Any], object] | None = None,
        *,
        max_nbytes: int | None = None,
    ) -> dict[int, Any]:
        """Sends each other site a question from rank 0. All ranks call it, between two epochs.

        Questions and answers are tensors, numbers, strings, and lists or dicts of these.

        Args:
            question: At rank 0, returns the question for the site of a rank.
            answer: At a site, returns its answer to a question. Without it the site answers None.
            max_nbytes: The largest question or answer that this rank accepts.

        Returns:
            At rank 0 the answers by rank, without those of sites that are away. Elsewhere nothing.

        Raises:
            ValueError: It was called inside the loop, or a message exceeds ``max_nbytes``.

        Example::

            answers = gan.ask(lambda rank: samples, lambda samples: classifier(samples).argmax(1))
        """
        self._leave_epoch("gan.ask")
        return self._evaluator.ask(question, answer, max_nbytes, self._describe_moment())

    def average_networks(self) -> None:
        """Ends a run ``without=["closing_round"]`` with a round, unless its last step had one.

        All ranks call it after their last epoch. A resumed run continues from before that round.

        Raises:
            ValueError: It was called inside the loop.

        Example::

            gan.average_networks()
        """
        self._leave_epoch("gan.average_networks")
        self._loop.average_networks()

    def _describe_moment(self) -> Moment:
        role = self._role
        return Moment(
            epoch=role.progress.epoch,
            step=role.progress.step,
            nodes=() if role.is_behind_run else sorted(role.stats()["nodes"]),
            device=role.models.device,
            sectors=role.sectors,
            check_inputs=None if role.guard is None else role.guard.check_inputs,
        )

    def _leave_epoch(self, caller: str, *, needs_peers: bool = True) -> None:
        """Completes an epoch that the script has left, or refuses the method ``caller`` inside the loop."""
        if self._loop.in_body or (self._is_closed and needs_peers):
            remedy = "before gan.close()" if needs_peers else "or pass checkpoints=FOLDER to attach"
            raise ValueError(f"attach: call {caller} at all ranks after an epoch's loop, {remedy}")
        self._loop.finish()

    def _add_samples[T](self, batches: Generator[T], sampler: Sampler) -> Generator[tuple[T, object]]:
        with closing(batches):
            for batch in batches:
                with self._turn.enter():
                    self._inputs, fake = self._role.draw(sampler, batch)
                self._turn.watch(fake)
                yield batch, fake

    def _run_epoch[T](
        self, loader: Iterable[T] | None, length: int | None, sampler: Sampler | None
    ) -> Generator[T]:
        """Yields the batches of an epoch, and checks that the script uses them properly."""
        if self._is_closed:
            raise ValueError(
                "attach: this GAN is closed; call gan.close(), or attach its generator again, only after the "
                "last epoch"
            )
        self._steps.begin_epoch()
        cluster = self._builder.cluster
        if cluster is not None and not self._role.takes_data and not self._has_served:
            cluster.check_min_nodes(len(cluster.group.nodes) - 1)
            self._has_served = True
        if self._has_peers_as_main and self._is_served:
            self._has_trained_here |= length != 0
            if self._has_trained_here:
                allow_saving(self._builder.discriminators)
            else:
                forbid_saving(self._builder.discriminators, self._rescue)
        if loader is None and self._builder.is_alone:
            raise ValueError(
                "attach: the loader is None, and no other rank has data, since this process runs alone; "
                "give it a loader, or start sites with torchrun --nproc-per-node 3"
            )
        self._attendance.begin(self.step)
        may_serve = self.rank == MAIN_RANK and not self._is_served
        if loader is None:
            loader = ()
        elif length == 0 and self._role.takes_data and not (may_serve and isinstance(loader, (list, tuple))):
            self._loop.batch_counts.name_empty_loader()
        self._role.use_sampler(sampler)
        if self._builder.board is not None:
            self._builder.board.pass_epoch(self._loop.next_epoch)
        yield from self._loop.run(loader, length, self._compute_weight(loader, length))
        if self._builder.checkpoints is not None and self.has_data and not self._steps.has_trained():
            raise ValueError(
                "attach: this loop over gan.batches has trained nothing, but counts in gan.epoch, so a "
                "resumed run would end early; loop over a validation loader directly"
            )

    def add_generator_loss(self, function: LossFunction) -> None:
        """Adds a loss that needs the generator itself, such as StyleGAN2's path length penalty.

        Call it at all ranks, before the loop. Rank 0 runs ``function`` before each update of the generator,
        and adds its gradients to those of the sites, before the optimizer's hooks. It needs no loss scale.

        Args:
            function: Takes the step, calls the generator or its layers, and returns a scalar or None.

        Raises:
            ValueError: The layout is data parallel, where the training step can compute any loss.

        Example::

            gan.add_generator_loss(lambda step: 8 * path_penalty(generator) if step % 4 == 0 else None)
        """
        self._losses.add(function)

    def average_gradients(self, optimizer: Optimizer) -> None:
        """Replaces the gradients of ``optimizer`` by their mean over the sites, under "synchronous".

        All sites call it before each step of each optimizer. From the first call on, reading a gradient no
        longer averages it. Outside of the loop over `batches`, that is the only effect.

        A parameter that no site has used is skipped. Masked gradients, and those that are often discarded,
        travel in int8. Without this call, a gradient with NaN becomes all NaN under compression, and those
        that are assigned from `torch.autograd.grad` are averaged only in the step.

        Args:
            optimizer: One of those that `attach` has got.

        Raises:
            ValueError: The method is another one, or `attach` has not got this optimizer.

        Example::

            loss.backward()
            gan.average_gradients(d_optimizer)
            torch.nn.utils.clip_grad_norm_(discriminator.parameters(), 1.0)
            d_optimizer.step()
        """
        if not self._builder.spec.averages_gradients:
            raise ValueError(
                f'attach: method="{self._builder.spec.name}" does not average gradients; pass '
                'method="synchronous", or leave out gan.average_gradients'
            )
        optimizer = unwrap_optimizer(optimizer)
        if optimizer not in self._role.models.optimizers:
            raise ValueError(
                f"attach: gan.average_gradients got a {type(optimizer).__name__} that attach has not got; "
                "pass one of the optimizers of the generator or the discriminator"
            )
        self._role.average_gradients(optimizer)

    def register_for_checkpointing(self, **objects: Stateful) -> None:
        """Adds objects to the ``checkpoints`` of `attach`, and loads them if the run has resumed.

        Call it before the first epoch. PyTorch's schedulers and a single copy of a network need no call.
        Under "synchronous", a site that joins also copies the schedulers, the GradScaler and the modules
        among the objects, even without ``checkpoints``.

        Args:
            objects: Schedulers, a GradScaler, a moving average, or anything else with ``state_dict`` and
                ``load_state_dict``, under names that stay the same from run to run.

        Raises:
            ValueError: An object lacks these methods, or training has begun.
        """
        for name, target in objects.items():
            if not isinstance(target, Stateful):
                raise ValueError(
                    f"attach: expected {name} to have state_dict and load_state_dict, got a "
                    f"{type(target).__name__}; pass each scheduler or module under a name of its own"
                )
        if self._builder.checkpoints is not None:
            self._builder.checkpoints.register(objects)
        self._role.share_objects(objects)

    def state_dict(self) -> dict[str, Any]:
        """Returns all that this rank needs to resume: networks, optimizers, random generators and residuals.

        Every rank saves its own, between two epochs. Save schedulers and a GradScaler beside it.

        Raises:
            ValueError: It was called inside the loop over `batches`.
        """
        self._leave_epoch("gan.state_dict()", needs_peers=False)
        role = self._role
        return {
            **self._identify_state(),
            "epoch": role.progress.epoch,
            "step": role.progress.step,
            "sectors": role.sectors.state_dict(),
            "random": get_random_state(role.models.device),
            "role": deepcopy(role.state_dict()),
            "batch_counts": dict(self._loop.batch_counts.corrections),
            # The interval follows the arguments and the links.
            "method": {name: value for name, value in role.method.to_dict().items() if name != "every"},
        }

    def _identify_state(self) -> dict[str, object]:
        return {"version": _STATE_VERSION, "layout": self._builder.options.layout, "rank": self.rank}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resumes from this rank's `state_dict`; bit for bit, unless the codec is "auto".

        Ranks that have loaded states of different epochs continue from the latest one.
        A site that returns to a run in progress keeps the newer weights that it has got from its peers,
        except for a discriminator that it does not share.

        Raises:
            ValueError: The state is of another rank, layout or network, or of a method that this one cannot
                continue.
        """
        self._leave_epoch("gan.load_state_dict()", needs_peers=False)
        state = convert_gan_state(state)
        for name, value in self._identify_state().items():
            if state.get(name) != value:
                raise ValueError(
                    f"attach: the state has {name} {state.get(name)!r}, expected {value!r}; load what "
                    "gan.state_dict() returned at this rank, with the same layout"
                )
        self._builder.spec.check_can_continue(state["method"]["name"])
        if "generator" in state["role"]:  # which only the state of a site has
            self._become_site()
        role = self._role
        if state["sectors"] is not None:
            role.sectors.load_state_dict(state["sectors"])
        role.load_state_dict(deepcopy(state["role"]))
        self._loop.batch_counts.corrections.update(state["batch_counts"])
        set_random_state(state["random"], role.models.device)
        if role.has_joined:  # it cannot move ahead of the run, and skips the epochs before that of the others
            role.progress.epoch = min(state["epoch"], role.run_epoch)
        else:
            role.progress.epoch = state["epoch"]
            role.progress.step = state["step"]
            role.run_epoch = 0
        self._history.restart()

    def stats(self) -> dict[str, Any]:
        """Returns this rank's counters since `attach`.

        Returns:
            ``method`` (a dict of all that the method's line in the log says), ``steps``, ``step_shares`` (for
            each site the share of the steps in which it has trained; only rank 0 sees a slow site skip some),
            ``nodes`` (the ranks that take part), ``bytes_sent``, ``raw_bytes`` (the same without
            compression), ``wait_s`` (seconds spent waiting for peers) and ``codecs`` (the last one for each
            kind of tensor). The model parallel layout adds ``bytes_received``, ``messages_sent`` and
            ``links``: for each peer, the estimated ``mbps`` towards it, the ``codecs``, and as ``coding``
            each kind's ``format``, ``bits_per_value`` and ``rms_error`` in its own units. ``link_mbps``,
            ``link_is_lower_bound``, ``round_trip_s`` and ``packet_loss`` describe the connections to other
            machines, or are None. AC-GAN adds its present ``lag`` and ``gossip_every``, and at rank 0
            ``site_wait_s``.
        """
        role = self._role
        return {
            "method": role.method.to_dict(),
            "steps": self.step,
            "step_shares": self._attendance.compute_shares(
                self.step, role.sectors.weights, role.missed_steps
            ),
            **role.stats(),
            **link_stats(find_script_group()),
        }

    @property
    def history(self) -> list[dict[str, float]]:
        """This rank's steps since `attach`, as rows for ``pandas.DataFrame``. The last is the present one.

        A row has ``step``, the ``seconds`` and the sent ``bytes`` since `attach`, ``mbps`` (the estimated
        rate of the link; NaN until it is measured) and ``bits`` (that were sent since the last row, for each
        32 without compression). Where they apply it also has ``lag``, and the bits per value of each kind of
        tensor, such as ``image_bits``. Long runs keep at most 4,096 evenly spaced rows. Checkpoints have no
        history: a resumed run continues ``step``, and counts seconds and bytes from 0.
        """
        return self._history.read()

    def close(self) -> None:
        """Waits for the other ranks' last requests and leaves the run. The end of the script does so, too."""
        _, error, _ = sys.exc_info()  # set if a `finally` block calls this during an exception
        is_clean_exit = isinstance(error, SystemExit) and not error.code
        self._close(failed=error is not None and not is_clean_exit)

    def _close_at_exit(self) -> None:
        """Closes the GAN when the interpreter exits."""
        error = getattr(sys, "last_exc", None)  # which an uncaught exception sets
        try:
            self._close(failed=error is not None)
        except PeerError as failure:
            LOG.error(f"dance.gan: rank {self.rank} could not complete its last epoch: {failure}")

    def _close(self, *, failed: bool) -> None:
        """Saves, removes the hooks and leaves the run, once.

        If the script has ``failed``, it waits for no peer.
        """
        if self._is_closed:
            return
        self._is_closed = True
        if self._builder.board is not None:
            self._builder.board.pass_epoch(math.inf)
        atexit.unregister(self._close_at_exit)
        try:
            self._loop.close(failed=failed)
        finally:
            self._patches.undo()
            self._sample_norms.remove()
            self._history.close()
            self._role.close(failed=failed or self._loop.in_epoch)
            self._losses.close()  # after the last updates of a pipeline
            if self._builder.link is not None:
                self._builder.link.close(drains=not failed)
        self._history.log_total()
