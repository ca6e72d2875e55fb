"""Checks of the settings of ac-gan: those that contradict each other, or that would have no effect."""

from __future__ import annotations

from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.objects import parse_topology
from dance.gan.builtin.config.settings import NEED_ODDS, AcganConfig, refusal


def check_acgan(config: RunConfig) -> None:
    """Raises ValueError for the first invalid combination of settings in a run of ac-gan."""
    _check_topology(config)
    _check_sectors(config)
    _check_layout(config)
    _check_feedback_weights(config)
    if config.aggregation != "parameters":
        _refuse_gossip_settings(config)


def _check_topology(config: RunConfig) -> None:
    """Refuses an unknown gossip graph, and one on which the discriminators would never agree."""
    if config.topology == "hub":
        return
    try:
        graph = parse_topology(config.topology, config.d_nodes, config.seed)
    except ValueError as error:
        raise refusal("topology", f"{error}; or hub") from None
    if not graph.symmetric or (config.d_nodes > 1 and graph.spectral_gap() == 0):
        raise refusal("topology", f"{graph} does not reach consensus; use hub or ring")


def _check_sectors(config: RunConfig) -> None:
    """Refuses settings that conflict with giving each D-Node its own sector of the generator's noise."""
    settings = config.acgan
    if not settings.sectors:
        return
    if config.layout != "model-parallel":
        raise refusal("acgan.sectors", f"the layout {config.layout} has none; use --layout model-parallel")
    flags_by_reason = {
        "discriminators are not averaged": {
            "--acgan.aggregation": settings.aggregation is not None,
            "--acgan.period": settings.period != AcganConfig.period,
            "--acgan.step-size": settings.step_size is not None,
            "--topology": config.topology != "hub",
            "--codecs gossip": "gossip" in config.codecs,
            "--table": config.table is not None,
        },
        "each D-Node alone trains its sector, with all labels": {
            "--acgan.feedback-weights": settings.feedback_weights != "mean",
            "--conditional": config.conditional,
        },
    }
    for reason, flags in flags_by_reason.items():
        for flag, is_given in flags.items():
            if is_given:
                raise refusal("acgan.sectors", f"{reason}; drop {flag} or --acgan.sectors")


def _check_layout(config: RunConfig) -> None:
    """Refuses numbers of G-Nodes, and ways to synchronize generators, that do not fit the layout."""
    settings = config.acgan
    is_data_parallel = config.layout == "data-parallel"
    if is_data_parallel and config.g_nodes > 1:
        problem = f"data parallel workers have their own generators, got {config.g_nodes}"
        raise refusal("g_nodes", f"{problem}; use --g-nodes 1 or --layout model-parallel")
    if config.layout == "adaptive" and settings.g_sync != "delta":
        problem = f"the adaptive layout exchanges delta, got {settings.g_sync}; use --layout data-parallel"
        raise refusal("acgan.g_sync", problem)
    if is_data_parallel and settings.g_sync == "delta" and config.aggregation != "parameters":
        problem = f"{config.aggregation} averages gradients, but --acgan.g-sync delta exchanges whole models"
        raise refusal("acgan.aggregation", f"{problem}; use --acgan.g-sync gradient or exact")


def _check_feedback_weights(config: RunConfig) -> None:
    """Refuses a scheme for weighting the D-Nodes' feedback that does not suit the run's layout or loss."""
    weights = config.acgan.feedback_weights
    if weights != "mean" and config.layout == "data-parallel":
        problem = f"{weights} is for images that travel, and data parallel workers send none"
        raise refusal("acgan.feedback_weights", f"{problem}; use --layout model-parallel, or drop it")
    if weights != "mean" and config.loss == "d2gan":
        problem = f"{weights} weighs one logit per D-Node, and d2gan has two"
        raise refusal("acgan.feedback_weights", f"{problem}; use another --loss or weights mean")
    if weights in NEED_ODDS and config.loss not in ("non-saturating", "minimax"):
        problem = f"{weights} reads logits as odds, which those of {config.loss} are not"
        raise refusal(
            "acgan.feedback_weights", f"{problem}; use --loss non-saturating, or weights f2u or gman"
        )
    if weights == "ua" and not config.r1:
        raise refusal("acgan.feedback_weights", "ua without R1 collapses to one mode; use --r1 0.5")


def _refuse_gossip_settings(config: RunConfig) -> None:
    """Refuses any setting of gossip that is not at its default, in a run that averages gradients."""

    def require_default(name: str, value: object, default: object) -> None:
        if value != default:
            raise refusal(
                name,
                f"{value} is for discriminators that gossip, but here they average gradients at the hub "
                f"({config.aggregation}); add --acgan.aggregation parameters, or drop it",
            )

    require_default("topology", config.topology, "hub")
    require_default("codecs gossip", config.codecs.get("gossip"), None)
    require_default("acgan.period", config.acgan.period, AcganConfig.period)
    if config.acgan.g_sync != "choco":  # with choco the generators gossip, and use the step size
        require_default("acgan.step_size", config.acgan.step_size, None)


def check_recipes(config: RunConfig) -> None:
    """Refuses settings that have no effect where the hub chooses recipes, and a table that is not used.

    A recipe is a choice of codecs and gossip period. The hub forecasts the best, or looks it up in --table.
    """
    if not config.follows_recipes:
        if config.table is not None:
            raise refusal("table", _explain_unused_table(config))
        return
    if config.acgan.period != 1:
        message = f"{config.acgan.period}, but with codec auto the period is chosen too; drop it"
        if not config.table:
            message += ", or give --round-ms, the time that a round's messages may take"
        raise refusal("acgan.period", message)
    if config.table is not None and config.round_ms is not None and config.layout == "model-parallel":
        raise refusal(
            "round_ms", f"{config.round_ms} has no effect beside --table, which has the codecs; drop one"
        )


def _explain_unused_table(config: RunConfig) -> str:
    """Returns why the run would not look up recipes in its --table, and the remedy."""
    is_acgan_with_hub = "table" in config.spec.settings and config.topology == "hub"
    if not is_acgan_with_hub or config.layout == "data-parallel" or config.aggregation != "parameters":
        return (
            "recipes are for ac-gan's gossip through the hub, model parallel or adaptive; drop --table, "
            "or use --topology hub and --acgan.aggregation parameters"
        )
    return (
        f"{config.table} chooses codecs, but that of gossip is {config.codec_of('gossip')}; "
        "use --codecs gossip=auto, or drop --table"
    )
