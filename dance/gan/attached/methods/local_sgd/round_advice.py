"""What the first rounds of the data parallel layout measure for the log.

That is the skew of the sites' data, and the traffic that the model parallel layout would have.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from dance.gan.attached.base.arguments import Options
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.base.rules import Method
from dance.gan.attached.diagnostics import advice
from dance.gan.attached.diagnostics.skew_meter import SkewMeter, warn_about_skew
from dance.gan.attached.methods.local_sgd.averager import Averager
from dance.gan.attached.methods.local_sgd.round_tensors import Row, list_sites
from dance.gan.noise.sectors import Sectors


class RoundAdvice:
    """The two meters of one rank."""

    def __init__(
        self,
        generators: ModelSet,
        discriminators: ModelSet,
        averager: Averager,
        sectors: Sectors,
        options: Options,
    ) -> None:
        self._discriminators = discriminators
        self._rank = averager.rank
        self._sectors = sectors
        self._has_generator_norms = options.choice.has_generator_norms
        self._is_conditional = False
        self.skew_meter = SkewMeter(averager.shared_state.sketches, self._rank, averager.shared_state.vector)
        # It is dropped once its estimate is logged.
        self._traffic_meter: advice.ModelParallelTrafficMeter | None = advice.ModelParallelTrafficMeter(
            generators, discriminators, options.codecs
        )

    @property
    def model_parallel_nbytes(self) -> int:
        """What this site's calls of the generator would have sent in the other layout, until the log."""
        return 0 if self._traffic_meter is None else self._traffic_meter.nbytes

    def has_seen_conditions(self) -> bool:
        """Returns whether the generator has had more than noise in the first rounds."""
        if not self._is_conditional and self._traffic_meter is not None:
            self._is_conditional = self._traffic_meter.has_seen_conditions()
        return self._is_conditional

    def check_skew(self, sites: Sequence[int], method: Method) -> None:
        """Warns at the first site if the data differ more than these networks and their noise can bear."""
        skew = self.skew_meter.measure(sites)
        if skew is None or self._rank != min(sites):
            return
        has_sectors = self._sectors.is_used and not self._sectors.unlike_sites
        if has_sectors or skew > SkewMeter.MAX_SKEW:  # with sectors it says little about the data
            warn_about_skew(
                skew,
                self._discriminators,
                num_sectors=len(sites) if has_sectors else 0,
                has_plain_noise=not has_sectors and not self.has_seen_conditions(),
                has_local_norm=method.batch_norm == "local" and self._has_generator_norms,
            )

    def log_traffic_once(self, rows: Mapping[int, Row], sent_nbytes: float, *, is_averaged: bool) -> None:
        """Logs the bytes of both layouts at rank 0, which has sent ``sent_nbytes`` per step in this one."""
        if self._traffic_meter is None:
            return
        sites = list_sites(rows)
        # In the model parallel layout, sites exchange discriminators, and call rank 0's generator.
        sharing_nbytes = self._traffic_meter.estimate_sharing_nbytes(
            len(sites), uses_sectors=self._sectors.is_used
        )
        generator_nbytes = max(row.model_parallel_nbytes for row in rows.values())
        self.has_seen_conditions()  # for the last time
        self.close()
        if self._rank == MAIN_RANK and is_averaged:
            nbytes = 2 * sent_nbytes  # a rank receives as much as it sends
            advice.log_layout_traffic("data-parallel", nbytes, sharing_nbytes + generator_nbytes)

    def close(self) -> None:
        if self._traffic_meter is not None:
            self._traffic_meter.close()
            self._traffic_meter = None
