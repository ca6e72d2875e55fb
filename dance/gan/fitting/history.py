"""The scores of a run over time, as scores.json keeps them."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from dance.base.records import convert
from dance.data.common.reading import reading
from dance.gan.fitting.findings import Findings
from dance.gan.scores.at_sites.table import Scores, SiteScores
from dance.gan.styled.runs import RunInfo, locate_run, read_info

HISTORY = "scores.json"
_MAX_SCORE = 100.0  # the KID of normalized features is at most 16


@dataclass
class History:
    scores: dict[int, Scores] = field(default_factory=dict)  # by step
    best_step: int | None = None
    findings: Findings = field(default_factory=Findings)  # of the last step

    @staticmethod
    def read(run: Path, info: RunInfo) -> History:
        """The folder `best` has the history of its run."""
        path = locate_run(run) / HISTORY
        if not path.exists():
            return History()
        with reading(path, "restore or remove it"):
            return History.parse(path.read_bytes(), info)

    @staticmethod
    def parse(text: str | bytes, info: RunInfo) -> History:
        stored = json.loads(text)
        history = History(best_step=stored["best_step"])
        for step, rows in stored["scores"].items():
            sites = {info.find_site(name) + 1: SiteScores(**row) for name, row in rows.items()}
            sound_sites = {rank: row for rank, row in sites.items() if is_sound(row)}
            history.scores[int(step)] = Scores(int(step), sound_sites)
        history.findings = convert(stored.get("findings", {}), Findings)
        return history

    def store(self, info: RunInfo) -> dict[str, object]:
        """Returns the values whose JSON `parse` reads."""
        rows = {
            step: {info.sites[rank - 1].name: asdict(row) for rank, row in scores.sites.items()}
            for step, scores in self.scores.items()
        }
        return {"best_step": self.best_step, "scores": rows, "findings": asdict(self.findings)}


def read_scores(run: str | Path) -> dict[int, dict[str, SiteScores]]:
    """Returns the scores of a run of `fit`, by step and by the name of the site.

    A run warns if its scores show one of these failures:

    - It copies training images: the share of copies of a site, or of one class there, exceeds 0.05 by two
      standard errors. The test sees all images of a rare class.
    - Its samples cover only a part of the images: a site's last coverage is below 0.25.
    - It is getting worse: the last KID is 1.5 times that of best/, or the coverage is lower by 0.15, and the
      gap exceeds two standard errors.

    It has collapsed if the samples of a site, or of one class there, differ in less than 0.65 of their edges.
    That test needs no scores. It can be a false alarm if the real images are nearly alike themselves, so a
    coverage of 0.6 or more overrules it, unless one class varies much less than the others.

    Args:
        run: The folder of the run, or a site's copy of it.

    Raises:
        ValueError: The folder holds no such run.

    Example::

        scores = dance.gan.read_scores("run")
        print(scores[max(scores)]["clinic-a"].kid)
    """
    folder = Path(run).expanduser()
    info = read_info(folder)
    if info is None:
        raise ValueError(f"{run} holds no run of `dance fit`; give its --out folder")
    return {
        step: {info.sites[rank - 1].name: row for rank, row in scores.sites.items()}
        for step, scores in sorted(History.read(folder, info).scores.items())
    }


def is_sound(scores: SiteScores) -> bool:
    return all(value is None or abs(value) <= _MAX_SCORE for value in asdict(scores).values())
