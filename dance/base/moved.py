"""Import paths of earlier versions: `import dance.exchange` gives the module `dance.distributed.exchange`.

Pickled generators name some private ones. Type checkers find the public ones in `dance-stubs/`.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

# The modules that lay directly in `dance.data` until version 0.12, by their present package.
_DATA_MODULES = {
    "common": "images picture pages reading value_range key_names label_text labels case_files "
    "folder_tree download class_names",
    "sets": "array_files arrays cells cifar dataset idx in_memory partitions pickled pixel_cells "
    "pixel_columns pixel_lines pixel_table pixels sources",
    "sites": "folder_dataset folder_index held_out layout notes picture_survey mask_pixels mask_survey",
    "guesses": "mask_files side_files patients site_layout named_columns folder_layout label_columns "
    "label_table tables table_files split_lists",
}
# An entry also covers the modules in a package; entries for single modules come before that of their package.
MOVED_MODULES = {
    "dance._native": "dance.codecs._native",
    "dance.arrays": "dance.codecs.arrays",
    "dance.bandwidth.changes": "dance.bandwidth.old_pickles",
    "dance.bandwidth.generators": "dance.bandwidth.trace",
    "dance.bandwidth.groups": "dance.bandwidth.link",
    "dance.bandwidth.line": "dance.bandwidth.old_pickles",
    "dance.bench": "dance.cli.bench",
    "dance.calibrate": "dance.cli.calibrate",
    "dance.calibrate_gan": "dance.cli.calibrate_gan",
    "dance.checkpoint": "dance.gan.builtin.output.checkpoint",
    "dance.codec_speed": "dance.codecs.speed",
    "dance.coding": "dance.codecs.coding",
    "dance.compare": "dance.gan.builtin.compare",
    **{
        f"dance.data.{module}": f"dance.data.{package}.{module}"
        for package, modules in _DATA_MODULES.items()
        for module in modules.split()
    },
    "dance.distributed.device": "dance.distributed.nccl",
    "dance.distributed.exchange.waiting": "dance.distributed.timeouts",
    "dance.distributed.measured": "dance.distributed.stats",
    "dance.distributed.members.beats": "dance.distributed.members.heartbeats",
    "dance.distributed.members.groups": "dance.distributed.lifetime",
    "dance.distributed.members.quiet": "dance.distributed.store_logging",
    "dance.distributed.members.store_logging": "dance.distributed.store_logging",
    "dance.distributed.same": "dance.distributed.settings_check",
    "dance.distributed.spread": "dance.distributed.gloo.gather",
    "dance.distributed.streamed": "dance.local_sgd.streamed",
    "dance.distributed.verbs": "dance.distributed.collectives",
    "dance.distributed.waiters": "dance.distributed.threads",
    "dance.distributed.wire": "dance.distributed.gloo.wire",
    "dance.distributed.wire_call": "dance.distributed.gloo.call",
    "dance.exchange.waiting": "dance.distributed.timeouts",
    "dance.exchange.worker": "dance.distributed.threads",
    "dance.exchange": "dance.distributed.exchange",
    "dance.feedback": "dance.codecs.feedback",
    "dance.files": "dance.base.files",
    "dance.gan.acgan": "dance.gan.builtin.algorithms.acgan",
    "dance.gan.algorithms.auto": "dance.gan.builtin.algorithms.acgan",
    "dance.gan.algorithms.experts.mixture": "dance.gan.builtin.algorithms.experts.hub",
    "dance.gan.attached.blended_norms": "dance.gan.attached.sharing.blended_norms",
    "dance.gan.attached.noise_shapes": "dance.gan.noise.shapes",
    "dance.gan.attached.sector_geometry": "dance.gan.noise.geometry",
    "dance.gan.attached.sectors": "dance.gan.noise.sectors",
    "dance.gan.augment": "dance.gan.builtin.nodes.augment",
    "dance.gan.auto.forecast": "dance.gan.builtin.algorithms.acgan.controller",
    "dance.gan.auto": "dance.gan.builtin.algorithms.acgan",
    "dance.gan.builtin.output.fitted": "dance.gan.styled.site_images",
    "dance.gan.builtin.output.sampling": "dance.gan.sampling",
    "dance.gan.builtin.metrics.copies": "dance.gan.common.copies",
    "dance.gan.builtin.metrics.judge": "dance.gan.common.judge",
    "dance.gan.builtin.models.pretrained": "dance.gan.common.pretrained",
    "dance.gan.builtin.models.torch_defaults": "dance.gan.common.torch_defaults",
    "dance.gan.builtin.output.pictures": "dance.gan.common.pictures",
    "dance.gan.engine": "dance.gan.builtin.runner.engine",
    "dance.gan.from_noise": "dance.gan.builtin.models.from_noise",
    "dance.gan.losses": "dance.gan.builtin.models.losses",
    "dance.gan.models.attention": "dance.gan.builtin.models.layers",
    "dance.gan.models.shape": "dance.gan.builtin.models.layers",
    "dance.gan.network": "dance.gan.builtin.nodes.network",
    "dance.gan.nodes.parts": "dance.gan.builtin.nodes.node_data",
    "dance.gan.optimizers": "dance.gan.builtin.nodes.optimizers",
    "dance.gan.parts": "dance.gan.builtin.nodes.node_data",
    "dance.gan.runner.crew": "dance.gan.builtin.runner.rendezvous",
    "dance.gan.runner.survival": "dance.gan.builtin.runner.replica",
    "dance.gan.settings": "dance.gan.builtin.config.settings",
    "dance.gan.trained": "dance.gan.builtin.output.trained",
    "dance.gan.training": "dance.gan.builtin.runner.training",
    "dance.gan.validation": "dance.gan.builtin.config.validation",
    "dance.gan.algorithms": "dance.gan.builtin.algorithms",
    "dance.gan.by_hand": "dance.gan.builtin.by_hand",
    "dance.gan.compare": "dance.gan.builtin.compare",
    "dance.gan.config": "dance.gan.builtin.config",
    "dance.gan.metrics": "dance.gan.builtin.metrics",
    "dance.gan.models": "dance.gan.builtin.models",
    "dance.gan.nodes": "dance.gan.builtin.nodes",
    "dance.gan.output": "dance.gan.builtin.output",
    "dance.gan.runner": "dance.gan.builtin.runner",
    "dance.gossip.crew": "dance.gossip.replica",
    "dance.header": "dance.codecs.header",
    "dance.launch": "dance.base.launch",
    "dance.local_sgd.learning": "dance.local_sgd.tuner",
    "dance.metrics": "dance.gan.builtin.metrics",
    "dance.packet": "dance.codecs.packet",
    "dance.partition": "dance.data.sets.partitions",
    "dance.policy.calibration": "dance.policy.table",
    "dance.policy.cost": "dance.policy.candidates",
    "dance.policy.decision": "dance.policy.base",
    "dance.policy.explanation": "dance.policy.base",
    "dance.policy.history": "dance.policy.consensus",
    "dance.policy.selection": "dance.policy.auto",
    "dance.policy.send": "dance.policy.base",
    "dance.powersgd": "dance.ddp.powersgd",
    "dance.report": "dance.gan.builtin.output.report",
    "dance.roofline": "dance.cli.roofline",
}


class _MovedModuleFinder(MetaPathFinder, Loader):
    """Finder and loader that return the new module for an old path."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Returns a spec whose ``origin`` is the module's present name, or None if it has not moved."""
        if name.startswith("dance."):
            for old_path, new_path in MOVED_MODULES.items():
                if name == old_path or name.startswith(f"{old_path}."):
                    return ModuleSpec(name, self, origin=new_path + name.removeprefix(old_path))
        return None

    def exec_module(self, module: ModuleType) -> None:
        """Replaces the empty module that Python has created for the old name with the real one."""
        assert module.__spec__ is not None
        assert module.__spec__.origin is not None
        moved = importlib.import_module(module.__spec__.origin)
        sys.modules[module.__name__] = moved
        # Importing a submodule by its old path would bind it in place of a function of the same name.
        for name, value in list(vars(moved).items()):
            submodule = sys.modules.get(f"{moved.__name__}.{name}")
            if submodule is not None and submodule is not value:
                sys.modules[f"{module.__name__}.{name}"] = submodule


def allow_former_names(former_package: str, *classes: type) -> None:
    """Lets ``torch.load`` open these classes of plain data under the names that they had in that package.

    It compares names, and imports no old path. This does nothing unless torch is imported.
    """
    serialization = sys.modules.get("torch.serialization")
    if serialization is None:
        return
    for cls in classes:
        former_module = former_package + cls.__module__.removeprefix(MOVED_MODULES[former_package])
        serialization.add_safe_globals([(cls, f"{former_module}.{cls.__qualname__}")])


def install() -> None:
    """Registers the old paths ahead of other finders, which could find empty folders left by an upgrade."""
    sys.meta_path.insert(0, _MovedModuleFinder())
