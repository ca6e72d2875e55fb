"""Lets pickles of earlier versions find the classes that have moved or were renamed since.

`pickle` imports a module by its stored name, and then looks up the class in it. So a module that is gone gets
a stand-in, which has only the classes of the table. A module that still exists, but lacks such a class, calls
`offer_moved_classes`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType

# The former module and the present one, both below `dance`, and the classes; "Old=New" is a renamed one.
# A class belongs here if a release could pickle it within a result, a setting, a state or a generator.
MOVED_CLASSES = (
    # Codecs and collectives
    ("arrays.cupy", "codecs.arrays.cupy", "CupyKind"),
    ("arrays.numpy", "codecs.arrays.numpy", "NumpyKind"),
    ("arrays.torch", "codecs.arrays.torch", "TorchKind"),
    ("codec_speed", "codecs.speed", "CodecSpeeds Speed=CodecSpeed"),
    ("codecs.feedback", "codecs.undo_log", "Before"),
    ("codecs.value", "codecs.base", "_rebuilt"),
    ("distributed.call_stats", "distributed.engine.call_stats", "CallStats"),
    ("distributed.model_tensors", "distributed.groups.model_tensors", "ModelTensors"),
    ("distributed.residuals", "distributed.engine.spikes", "Spikes"),
    ("distributed.spikes", "distributed.engine.spikes", "Spikes"),
    ("distributed.work", "distributed.engine.call_stats", "CallStats"),
    ("exchange.message", "distributed.exchange.message", "Expected Message"),
    ("exchange.simulated", "distributed.exchange.simulated", "SimulatedExchange"),
    ("exchange.traffic", "distributed.exchange.traffic", "Count Meters Traffic"),
    ("feedback", "codecs.feedback", "ErrorFeedback"),
    ("header", "codecs.header", "Header"),
    ("packet", "codecs.packet", "Packet"),
    # Estimates and policies
    ("bandwidth.changes", "bandwidth.migration", "ChangeDetector"),
    ("bandwidth.line", "bandwidth.migration", "LinearTimeModel Line=LinearTimeModel"),
    ("bandwidth.meter", "bandwidth.meter", "Measured=LinkInfo"),
    ("policy.calibration", "policy.table", "Calibration"),
    ("policy.decision", "policy.base", "Decision Policy"),
    ("policy.explanation", "policy.base", "Cost Explanation Row=CandidateCost"),
    ("policy.history", "policy.consensus", "CallHistory"),
    ("policy.history", "policy.model", "AgreedCall"),
    ("policy.model", "policy.migration", "Correction=FormerPart _Transport=FormerPart"),
    ("policy.selection", "policy.auto", "Candidate DecisionState Selection"),
    ("policy.send", "policy.base", "Outcome Send"),
    ("policy.transport_model", "policy.migration", "TransportModel=FormerPart"),
    ("report", "policy.log", "CallLog"),
    # Data parallel training
    ("ddp.powersgd", "ddp.powersgd_settings", "PowerSGD"),
    ("ddp.powersgd", "ddp.migration", "Stacks"),
    ("ddp.stacks", "ddp.migration", "Stacks"),
    ("elastic.local_sgd", "local_sgd.local", "ElasticLocalSGD=LocalSGD"),
    ("integrations.overheads", "integrations.migration", "CollectiveWatch=Retired SocketCounter=Retired"),
    ("integrations.transformers", "integrations.callbacks", "DanceCallback"),
    ("local_sgd.checks", "local_sgd.migration", "Resumed"),
    ("local_sgd.learning", "local_sgd.tuner", "Learning=Tuner"),
    ("powersgd", "ddp.powersgd", "LowRank"),
    ("powersgd", "ddp.powersgd_settings", "PowerSGD"),
    # Data
    ("data.folder_dataset", "data.sites.folder_dataset", "FolderDataset ImageReader MaskReader"),
    ("data.folder_index", "data.sites.folder_dataset", "FolderDataset"),
    ("data.folder_index", "data.sites.folder_index", "FolderIndex IndexedImage"),
    ("data.images", "data.common.images", "ImageData"),
    ("data.layout", "data.sites.layout", "Layout"),
    ("data.pages", "data.common.pages", "Page"),
    ("data.picture", "data.common.picture", "Fit"),
    ("data.sources", "data.sets.sources", "Available Source"),
    # Settings and results of GANs
    ("gan.attached.blended_norms", "gan.attached.ac_gan.sharing.blended_norms", "BlendedNorms"),
    ("gan.attached.blended_norms", "batch_norm.blended", "_BlendedCall"),
    ("gan.attached.builder", "gan.attached.saving.migration", "_warn_untrained=ignore_call"),
    ("gan.attached.evaluation.scores", "gan.scores.at_sites.table", "Scores SiteScores"),
    ("gan.attached.sectors", "gan.noise.sectors", "Sectors"),
    ("gan.builtin.by_hand.hub", "gan.one_shot.offline.hub", "Joined"),
    ("gan.builtin.metrics.evaluator", "gan.scores.scorer", "Evaluation"),
    ("gan.builtin.metrics.network", "gan.scores.classifier", "ColourNetwork FeatureNetwork"),
    ("gan.builtin.metrics.judge", "gan.scores.scorer", "Judgement=Evaluation"),
    ("gan.builtin.metrics.usefulness", "gan.scores.usefulness", "Usefulness"),
    ("gan.builtin.output.judging", "gan.evaluating", "Judged"),
    ("gan.builtin.runner.training", "gan.builtin.output.reports", "Result"),
    ("gan.by_hand.hub", "gan.one_shot.offline.hub", "Joined"),
    ("gan.common.judge", "gan.scores.scorer", "Judgement=Evaluation"),
    ("gan.config", "gan.builtin.config", "RunConfig"),
    ("gan.config.settings", "gan.builtin.config.settings", "AcganConfig ExpertsConfig FlganConfig"),
    ("gan.config.settings", "gan.builtin.config.settings", "GossipganConfig MdganConfig"),
    ("gan.engine", "gan.builtin.output.reports", "Result"),
    ("gan.metrics.evaluator", "gan.scores.scorer", "Evaluation"),
    ("gan.metrics.judge", "gan.scores.scorer", "Judgement=Evaluation"),
    ("gan.metrics.usefulness", "gan.scores.usefulness", "Usefulness"),
    ("gan.output.judging", "gan.evaluating", "Judged"),
    ("gan.runner.training", "gan.builtin.output.reports", "Result"),
    ("gan.settings", "gan.builtin.config.settings", "AcganConfig ExpertsConfig FlganConfig"),
    ("gan.settings", "gan.builtin.config.settings", "GossipganConfig MdganConfig"),
    ("metrics.evaluator", "gan.scores.scorer", "Evaluation"),
    # Networks
    ("gan.algorithms.experts.hub", "gan.builtin.models.mixture", "Mixture"),
    ("gan.algorithms.experts.mixture", "gan.builtin.models.mixture", "Mixture"),
    ("gan.algorithms.gaussians", "gan.builtin.models.smoothed", "Smoothed"),
    ("gan.algorithms.moments.generator", "gan.builtin.models.normals", "MixtureOfNormals"),
    ("gan.builtin.algorithms.experts.hub", "gan.builtin.models.mixture", "Mixture"),
    ("gan.builtin.algorithms.gaussians", "gan.builtin.models.smoothed", "Smoothed"),
    ("gan.builtin.algorithms.moments.generator", "gan.builtin.models.normals", "MixtureOfNormals"),
    ("gan.builtin.models.pretrained", "gan.common.pretrained", "FrozenResNet _Convolution=Convolution"),
    ("gan.builtin.output.trained", "gan.common.trained", "TrainedGenerator"),
    ("gan.common.pretrained", "gan.common.pretrained", "_Convolution=Convolution"),
    ("gan.from_noise", "gan.builtin.models.from_noise", "Choice FromNoise"),
    ("gan.models.adapting", "gan.builtin.models.adapting", "_Input _Output"),
    ("gan.models.attention", "gan.builtin.models.layers", "Attention"),
    ("gan.models.build", "gan.builtin.models.build", "_Beside"),
    ("gan.models.custom", "gan.builtin.models.custom", "Models"),
    ("gan.models.dcgan", "gan.builtin.models.dcgan", "Discriminator Generator"),
    ("gan.models.from_noise", "gan.builtin.models.from_noise", "Choice FromNoise"),
    ("gan.models.gaussians", "gan.builtin.models.gaussians", "Gaussians Layout"),
    ("gan.models.growing", "gan.builtin.models.growing", "Discriminator Generator"),
    ("gan.models.layers", "gan.builtin.models.layers", "Attention Logit NetShape Pyramid"),
    ("gan.models.layers", "gan.builtin.models.layers", "SpectralConv2d SpectralLinear"),
    ("gan.models.mlp", "gan.builtin.models.mlp", "Discriminator Generator"),
    ("gan.models.painter", "gan.builtin.models.painter", "Generator Sketched _Residual"),
    ("gan.models.pretrained", "gan.common.pretrained", "FrozenResNet _Convolution=Convolution"),
    ("gan.models.shape", "gan.builtin.models.layers", "NetShape Pyramid"),
    ("gan.models.sngan", "gan.builtin.models.sngan", "Discriminator Down Generator Up"),
    ("gan.output.trained", "gan.common.trained", "TrainedGenerator"),
    ("gan.styled.discriminator", "gan.styled.features", "Features"),
    ("gan.trained", "gan.common.trained", "TrainedGenerator"),
)


def iterate_moves() -> Iterator[tuple[str, str]]:
    """Yields the former and the present full name of each class in the table."""
    for former_module, module, entries in MOVED_CLASSES:
        for entry in entries.split():
            former_name, _, name = entry.partition("=")
            yield f"dance.{former_module}.{former_name}", f"dance.{module}.{name or former_name}"


_PRESENT_NAMES = dict(iterate_moves())


def offer_moved_classes(former_module: str) -> None:
    """Lets a module answer for the classes that it once had, and imports them only on request."""

    def find_class(former_name: str) -> object:
        full_name = _PRESENT_NAMES.get(f"{former_module}.{former_name}")
        if full_name is None:
            raise AttributeError(f"module {former_module!r} has no attribute {former_name!r}")
        module, _, name = full_name.rpartition(".")
        return getattr(import_module(module), name)

    vars(sys.modules[former_module])["__getattr__"] = find_class


def allow_former_names(*classes: type) -> None:
    """Lets ``torch.load`` open these classes of plain data under their former names, if torch is imported."""
    serialization = sys.modules.get("torch.serialization")
    if serialization is None:
        return
    by_name = {f"{cls.__module__}.{cls.__name__}": cls for cls in classes}
    serialization.add_safe_globals(
        [(by_name[name], former_name) for former_name, name in _PRESENT_NAMES.items() if name in by_name]
    )


class StandInFinder(Loader):
    """The entry of ``sys.meta_path`` that makes the stand-ins, and the packages that held them."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith("dance.") or not any(old.startswith(f"{name}.") for old in _PRESENT_NAMES):
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None and spec.has_location:  # An upgrade may leave a folder without files.
            return None
        return ModuleSpec(name, self, is_package=True)

    def exec_module(self, module: ModuleType) -> None:
        offer_moved_classes(module.__name__)
