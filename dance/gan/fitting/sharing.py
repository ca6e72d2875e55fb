"""`--share-generator`: each site gets a copy of the run, without the styles that other sites withhold.

Only weights and numbers travel. A site draws the pictures and writes the report itself, so it never opens a
page or a program of the hub's making.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from dance.base.transcript import say
from dance.base.write_text import quote_for_shell
from dance.errors import DanceError
from dance.gan.attached import AttachedGan
from dance.gan.common.report import PAGE
from dance.gan.common.settings import BEST
from dance.gan.fitting.annotating import MAX_MASK_CLASSES
from dance.gan.fitting.consents import Consents
from dance.gan.fitting.history import History
from dance.gan.fitting.known_copies import describe_copies
from dance.gan.fitting.outputs import check_owned, export_generator, remove_samples, save_generator
from dance.gan.fitting.questions import Respondent
from dance.gan.fitting.report import Report, Traffic
from dance.gan.fitting.site import Site
from dance.gan.styled import Generator
from dance.gan.styled.generator import transfer_weights
from dance.gan.styled.legend import Legend
from dance.gan.styled.pairs import PAIRS, Pairs
from dance.gan.styled.runs import DESCRIPTION, WEIGHTS, RunInfo, load_network, read_info
from dance.gan.styled.students import Student

_Weights = dict[str, Tensor]
_COPIES = (
    "no site gets the generator, since it copies training images; train for fewer steps, or on more images"
)


class _Parcel(NamedTuple):
    withheld_styles: list[str]
    step: int
    weights: _Weights
    best_weights: _Weights  # empty if the run has no scores, or if these weights copy
    history: str  # in JSON
    masks: dict[int, Tensor]
    num_mask_classes: int  # 0 without masks
    segmenter: _Weights
    legend: dict[str, dict[str, int]]


@dataclass(frozen=True)
class Sender:
    """The hub's part. Each of its methods meets that of the same name at the sites."""

    gan: AttachedGan
    out: Path
    info: RunInfo

    def agree(self) -> None:
        consents = Consents.read(self.out, self.info)
        for rank, answer in self.gan.ask(lambda rank: None).items():
            consents.shares_style[self.info.sites[rank - 1].name] = answer is True
        consents.write(self.out, self.info)

    def deliver(self, history: History) -> None:
        if describe_copies(history, self.info, self.gan.step):
            self.gan.ask(lambda rank: None)
            say(_COPIES)
            return
        consents = Consents.read(self.out, self.info)
        names = [site.name for site in self.info.sites]
        withheld = [name for name in names if not consents.shares_style.get(name)]
        receipts = self.gan.ask(lambda rank: list(self._pack(names[rank - 1], withheld, history)))
        recipients = [names[rank - 1] for rank, receipt in sorted(receipts.items()) if receipt is True]
        consents.received_steps |= dict.fromkeys(recipients, self.gan.step)
        consents.write(self.out, self.info)
        if recipients:
            say(f"the generator has reached: {', '.join(recipients)}")
        if withheld:
            say(
                f"without --share-generator, these sites keep their styles from others: {', '.join(withheld)}"
            )
        if unserved := consents.list_unserved(self.info, self.gan.step):
            say(
                f"warning: no generator has reached {', '.join(unserved)}; repeat the commands there and here"
            )

    def _pack(self, recipient: str, withheld: list[str], history: History) -> _Parcel:
        withheld = [name for name in withheld if name != recipient]
        numbers = [None if site.name in withheld else n for n, site in enumerate(self.info.sites)]
        weights, step = self._load_styles(self.out, numbers)
        shares_best = history.best_step and not describe_copies(history, self.info, history.best_step)
        best_weights = self._load_styles(self.out / BEST, numbers)[0] if shares_best else {}
        history = replace(history, findings=history.findings.leave_out(withheld))
        parcel = _Parcel(
            withheld, step, weights, best_weights, json.dumps(history.store(self.info)), {}, 0, {}, {}
        )
        pairs = Pairs.load(self.out, self.info) if (self.out / PAIRS).exists() else None
        if pairs is None or pairs.step != step:
            return parcel
        return parcel._replace(
            masks={number: masks for number, masks in pairs.masks.items() if number in numbers},
            num_mask_classes=pairs.segmenter.num_classes,
            segmenter=dict(pairs.segmenter.state_dict()),
            legend=asdict(pairs.legend),
        )

    def _load_styles(self, folder: Path, numbers: list[int | None]) -> tuple[_Weights, int]:
        """Returns weights in which nothing remains of the styles without a number, and their step."""
        if not (folder / WEIGHTS).exists():
            return {}, 0
        net, step = load_network(folder, self.info)
        transfer_weights(net, net, numbers, range(net.num_classes))
        return dict(net.state_dict()), step


@dataclass(frozen=True)
class Receiver:
    """A site's part."""

    gan: AttachedGan
    respondent: Respondent
    out: Path
    info: RunInfo
    site: Site
    traffic: Traffic

    def agree(self) -> None:
        self.respondent.answer("consent", lambda _: self.site.shares_style or None)

    def deliver(self) -> None:
        self.respondent.answer("status", self._receive)

    def _receive(self, fields: list[object] | None) -> bool:
        if fields is None:
            say(_COPIES)
            return False
        name = self.info.sites[self.site.number].name
        try:
            earlier_info = read_info(self.out)
            if earlier_info is not None and earlier_info.recipient is None:
                if earlier_info.number == self.info.number:  # this is the hub's own folder
                    return True
                raise ValueError(f"{self.out} holds another run; choose another --out")
            if earlier_info is not None and earlier_info.recipient != name:
                raise ValueError(
                    f"{self.out} holds the copy of {earlier_info.recipient}; choose another --out"
                )
            check_owned(self.out)
            self._unpack(_Parcel(*fields), name)  # type: ignore[arg-type]  # the next line catches wrong types
        except (DanceError, ValueError, TypeError, LookupError, AttributeError, RuntimeError) as error:
            say(f"warning: the hub's generator was not saved: {str(error)[:300]}")
            return False
        out = quote_for_shell(self.out)
        say(f"received the generator; look at {self.out / PAGE}, and draw images with: dance sample {out}")
        return True

    def _unpack(self, parcel: _Parcel, name: str) -> None:
        """Checks all of it before it replaces any file."""
        others = [site.name for site in self.info.sites if site.name != name]
        withheld = [other for other in others if other in parcel.withheld_styles]
        info = replace(self.info, recipient=name, withheld_styles=withheld)
        step = int(parcel.step)
        net = _build_generator(info, parcel.weights)
        best_net = _build_generator(info, parcel.best_weights) if parcel.best_weights else None
        history = History.parse(parcel.history, info)
        pairs = self._build_pairs(parcel, info, net) if parcel.num_mask_classes else None

        (self.out / PAIRS).unlink(missing_ok=True)
        if read_info(self.out / BEST) is not None:
            remove_samples(self.out / BEST)
            for file_name in (WEIGHTS, DESCRIPTION):
                (self.out / BEST / file_name).unlink(missing_ok=True)
            with suppress(OSError):  # the site may keep its own files there
                (self.out / BEST).rmdir()
        save_generator(self.out, net, info, step)
        if best_net is not None:
            save_generator(self.out / BEST, best_net, info, int(history.best_step or 0))
        if pairs is not None:
            pairs.save(self.out)
        report = Report(self.out, info, history)
        report.inspect(net, step, is_final=True)
        report.write(self.traffic, self.gan.stats()["step_shares"], history.findings)
        export_generator(self.out)
        for text in report.failures.describe(self.out):
            say(f"warning: {text}")

    def _build_pairs(self, parcel: _Parcel, info: RunInfo, net: Generator) -> Pairs:
        forms = {(masks.dtype, *masks.shape[1:]) for masks in parcel.masks.values()}
        has_form = forms <= {(torch.uint8, info.image_size, info.image_size)}
        if not has_form or not 2 <= parcel.num_mask_classes <= MAX_MASK_CLASSES:
            raise ValueError("its masks are invalid; install the same version at all sites")
        segmenter = Student(info.channels, parcel.num_mask_classes, segments=True)
        segmenter.load_state_dict(parcel.segmenter)
        legend = Legend(**parcel.legend)
        return Pairs(info, int(parcel.step), net, parcel.masks, segmenter, self.site.symmetry, legend)


def _build_generator(info: RunInfo, weights: _Weights) -> Generator:
    net = info.build_generator().requires_grad_(False)
    net.load_state_dict(weights)
    return net
