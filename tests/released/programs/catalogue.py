"""The programs that the next freeze records: trajectories of scripts/, the examples and the manual's scripts.

Where results follow the link or the clock, as with the codec "auto", only the steps are recorded.
"""

from __future__ import annotations

import json
import shlex
from typing import Any

from released.programs.program import Launch, Program

_STEPS = ["steps"]
_PRINTED = ["printed"]
_COMPLETION: list[str] = []
# A few other codes of the factors of "lowrank" can change single updates too much to compare them.
_NO_UPDATES = ["losses", "rates", "steps"]


def _launch(command: str, ranks: int = 2, attach: dict[str, Any] | None = None, **fields: Any) -> Launch:
    """``attach`` has the options that the script passes to dance."""
    words = shlex.split(command)
    if attach is not None:
        words += ["--attach", json.dumps(attach)]
    return Launch(words, ranks, **fields)


def _alone(command: str, launcher: str = "python") -> Launch:
    return _launch(command, 1, launcher=launcher)


def _gan(flags: str, attach: dict[str, Any], ranks: int = 2, **fields: Any) -> Launch:
    return _launch(f"scripts/gan_sites.py {flags}", ranks, attach, **fields)


def _preempt_gan(flags: str, attach: dict[str, Any]) -> Program:
    """Resumes the checkpoints that the release has saved when it was stopped in the second epoch."""
    saving = attach | {"checkpoints": "checkpoints"}
    preempted = _gan(f"{flags} --epochs 3 --preempt 17", saving, killed=[0, 1])
    return Program([_gan(f"{flags} --epochs 3", saving)], stored=[preempted])


def _list_gans(layout: str) -> dict[str, Program]:
    """Returns the programs that both layouts have."""
    exact = {"layout": layout, "codec": "none", "main_has_data": True}
    epochs = 5 if layout == "model-parallel" else 2  # second moments are first shared in step 50
    programs = {
        "sectors": Program([_gan("", exact, 3)]),
        "plain-noise": Program([_gan("--plain-noise", exact, 3)]),
        "every": Program([_gan("", exact | {"every": 4})]),
        "int8": Program([_gan("", exact | {"codec": "int8"})]),
        "server": Program([_gan(f"--generator norm --epochs {epochs}", exact | {"main_has_data": False}, 3)]),
        "step-hooks": Program([_gan("--plain-noise --step-hooks", exact)]),
        "hidden-tensor": Program([_gan("--generator norm --keep-hidden", exact)]),
        "extra-steps": Program([_gan("", exact | {"extra_steps": 2}, 3)], quantities=_COMPLETION),
        "own-resume": Program([_gan("--own-resume", exact)], stored=[_gan("--own-resume --epochs 1", exact)]),
        "preempted": _preempt_gan("", exact),
    }
    if layout == "model-parallel":
        del programs["hidden-tensor"]  # the sites do not have the generator's layers
        programs["blended-norm"] = Program([_gan("--discriminator norm", exact)])
        programs["cnn-norm"] = Program([_gan("--discriminator cnn", exact)])
        programs["srun-sweep"] = Program([_gan("", exact, launcher="srun")])
        programs["srun"] = Program([_gan("", exact, launcher="srun", environment={"WORLD_SIZE": "2"})])
    else:
        programs["skewed-labels"] = Program([_gan("--generator norm --plain-noise --labels", exact)])
    return {f"gan-{layout}-{name}": program for name, program in programs.items()}


def _list_gan_methods() -> dict[str, Program]:
    published = {"method": "ac-gan", "layout": "model-parallel", "codec": "none", "main_has_data": False}
    exact = {"method": "synchronous", "layout": "data-parallel", "codec": "none", "main_has_data": True}
    factors = exact | {"codec": "lowrank:bits=4"}
    norms = "--plain-noise --generator norm --discriminator cnn"
    programs = {
        "ac-gan": Program([_gan("--plain-noise", published, 3)]),
        "ac-gan-pipeline": Program([_gan("", published | {"pipeline": 2, "every": 4}, 3)]),
        "ac-gan-preempted": _preempt_gan("", published | {"main_has_data": True}),
        "synchronous": Program([_gan(f"{norms} --epochs 3", exact)]),
        "synchronous-exact-norm": Program([_gan(norms, exact | {"batch_norm": "exact"})]),
        "synchronous-lowrank": Program([_gan("--plain-noise --epochs 1", factors)]),
        "synchronous-preempted": _preempt_gan(norms, exact),
    }
    return {f"gan-{name}": program for name, program in programs.items()}


def _gradients(flags: str, ranks: int = 2, killed: tuple[int, ...] = (), **attach: Any) -> Launch:
    return _launch(f"scripts/gradients.py {flags}", ranks, attach, killed=list(killed))


def _list_gradients(wrapper: str, ranks: int) -> dict[str, Program]:
    """Returns the programs that DDP and HSDP have."""
    flags = f"--wrapper {wrapper} --pass-optimizer"
    factors = "lowrank:bits=1"
    programs = {
        "lowrank": Program([_gradients(flags, ranks, codec=factors)]),
        "lowrank-automatic": Program([_gradients(flags, ranks, codec="lowrank")], quantities=_STEPS),
        "lowrank-resumed": Program(
            [_gradients(f"{flags} --save", ranks, codec=factors)],
            stored=[_gradients(f"{flags} --save --stop 4", ranks, codec=factors)],
        ),
        "int8-look-ahead": Program([_gradients(f"{flags} --adam", ranks, codec="int8")]),
    }
    if wrapper == "ddp":
        programs["int8"] = Program([_gradients("--adam", codec="int8")])
        programs["lowrank-4-bits"] = Program([_gradients(f"{flags} --accumulate 2", codec="lowrank:bits=4")])
        programs["lowrank-look-ahead-2"] = Program(
            [_gradients(f"{flags} --stop 4", codec=factors, look_ahead=2)]
        )
        programs["lowrank-look-ahead-0"] = Program([_gradients(flags, codec=factors, look_ahead=0)])
        programs["torn-save"] = Program(
            [_gradients("--save", codec="int8")],
            stored=[_gradients("--save --kill-in-save 4", killed=(0, 1), codec="int8")],
        )
    return {f"{wrapper}-{name}": program for name, program in programs.items()}


def _attach(flags: str, **attach: Any) -> Launch:
    launcher = "nodes" if "--members" in flags else "torchrun"
    return _launch(f"scripts/attach_model.py {flags}", 2, attach, launcher=launcher)


def _list_attach() -> dict[str, Program]:
    """Returns the programs of `dance.attach`, whose recommended codec follows the link."""
    late = "lowrank:bits=1,wait=0.125"
    factors = "lowrank:bits=1"
    trainer = _launch("scripts/attach_trainer.py", 2, {"codec": late})
    programs = {
        "ddp-resumed": Program([_attach("")], stored=[_attach("--save")], quantities=_STEPS),
        "ddp-late": Program([_attach("", codec=late)]),
        "ddp-late-resumed": Program([_attach("", codec=late)], stored=[_attach("--save", codec=late)]),
        "hsdp-late": Program([_attach("--wrapper hsdp", codec=late)]),
        "fsdp": Program([_attach("--wrapper fsdp")]),
        "members": Program([_attach("--members", codec=factors)]),
        "members-resumed": Program(
            [_attach("--members", codec=factors)], stored=[_attach("--members --save", codec=factors)]
        ),
        "transformers-late": Program([trainer], quantities=_NO_UPDATES),
    }
    return {f"attach-{name}": program for name, program in programs.items()}


def _warm_up(flags: str, **attach: Any) -> Launch:
    return _launch(f"scripts/ddp_warm_up.py {flags}", 2, attach)


def _list_warm_ups() -> dict[str, Program]:
    shared = {"codec": "int8", "batch_norm": "all-ranks"}  # offsets begin with the second exchange
    programs = {
        "lowrank-warm-up": Program([_warm_up("--pass-optimizer", codec="lowrank:bits=4")]),
        "batch-norm": Program([_warm_up("--norm --stop 32", **shared)]),
        "batch-norm-resumed": Program(
            [_warm_up("--norm --stop 32", **shared)], stored=[_warm_up("--norm --stop 24 --save", **shared)]
        ),
    }
    return {f"ddp-{name}": program for name, program in programs.items()}


def _nodes(command: str, codec: str) -> Launch:
    return _launch(f"scripts/{command}", 2, {"codec": codec}, launcher="nodes")


def _list_synchronous() -> dict[str, Program]:
    script = "synchronous_steps.py"
    factors = "lowrank:bits=1"
    programs = {
        "lowrank": Program([_nodes(script, factors)], quantities=_NO_UPDATES),
        "lowrank-resumed": Program([_nodes(script, factors)], stored=[_nodes(f"{script} --stop 4", factors)]),
        "int8-own-resume": Program(
            [_nodes(f"{script} --adam --own-resume", "int8")],
            stored=[_nodes(f"{script} --adam --own-resume --stop 4", "int8")],
        ),
        "transformers": Program([_nodes("transformers_members.py", factors)], quantities=_NO_UPDATES),
        "transformers-resumed": Program(
            [_nodes("transformers_members.py", factors)],
            stored=[_nodes("transformers_members.py --save", factors)],
            quantities=_NO_UPDATES,
        ),
        "accelerate": Program([_nodes("accelerate_members.py", factors)], quantities=_NO_UPDATES),
    }
    return {f"synchronous-{name}": program for name, program in programs.items()}


def _local(flags: str, attach: dict[str, Any], **fields: Any) -> Launch:
    launcher = "nodes" if "--members" in flags else "torchrun"
    return _launch(f"scripts/local_steps.py {flags}", 2, {"every": 3} | attach, launcher=launcher, **fields)


def _list_local_sgd() -> dict[str, Program]:
    int8 = {"codec": "int8"}
    delayed = {"codec": "int8", "every": 4, "delay": 2}
    patient = {"codec": "int8", "wait_s": 30}
    preempted = _local("--members --save --preempt 0:3 --kill 1:3", int8, killed=[1])
    programs = {
        "step-hook": Program([_local("--scale-lr --step-hook", int8)]),
        "delay": Program([_local("--scale-lr", delayed)]),
        "diloco": Program([_local("--diloco", {"codec": "none"})]),
        "resumed": Program([_local("--save", delayed)], stored=[_local("--save --preempt 0:3 1:3", delayed)]),
        "members": Program([_local("--members", int8)]),
        "members-resumed": Program([_local("--members --save", int8)], stored=[preempted], is_slow=True),
        "members-preempted": Program(
            [preempted, _local("--members --save", int8)], quantities=_STEPS, is_slow=True
        ),
        "members-lost-node": Program(
            [
                _local("--members --save --preempt 0:4 --kill 1:2", patient, killed=[1]),
                _local("--members --save", patient, absent=[1]),
            ],
            quantities=_STEPS,
            is_slow=True,
        ),
    }
    return {f"local-sgd-{name}": program for name, program in programs.items()}


def _list_trainers(trainer: str) -> dict[str, Program]:
    script = f"scripts/under_{trainer}.py"
    factors = {"codec": "lowrank:bits=1", "min_bytes": 0}
    local = {"codec": "int8", "every": 3}
    programs = {
        "lowrank": Program([_launch(script, 2, factors)], quantities=_NO_UPDATES),
        "local-sgd": Program([_launch(script, 2, local | {"scale_lr": True})]),
        "own-data-resumed": Program(
            [_launch(f"{script} --own-data --resume", 2, local)],
            stored=[_launch(f"{script} --own-data --save", 2, local)],
        ),
    }
    return {f"{trainer}-{name}": program for name, program in programs.items()}


def _list_folders() -> dict[str, Program]:
    script = "scripts/labelled_folder.py"
    programs = {
        "tables": Program([_alone(f"{script} read")], quantities=_PRINTED),
        "resumed": Program(
            [_alone(f"{script} resume")], stored=[_alone(f"{script} train")], quantities=_STEPS
        ),
        "fit-resumed": Program(
            [_alone("scripts/fit_folder.py resume")],
            stored=[_alone("scripts/fit_folder.py train")],
            quantities=["samples", "steps"],
            is_slow=True,
        ),
    }
    return {f"folder-{name}": program for name, program in programs.items()}


def _example(command: str, ranks: int, quantities: list[str] | None, *, is_slow: bool = False) -> Program:
    launch = _launch(f"examples/{command}", ranks) if ranks > 1 else _alone(f"examples/{command}")
    return Program([launch], quantities=quantities, is_slow=is_slow)


def _with_gpt2(command: str) -> Program:
    """A tiny model stands in for the pretrained one. The text is Python's manual, which has versions."""
    launches = [_alone("scripts/tiny_gpt2.py"), _launch(f"examples/{command}")]
    return Program(launches, quantities=_STEPS)


EXAMPLES = {
    "all_reduce_by_hand": Program(
        [_alone("examples/all_reduce_by_hand.py --numel 10003", "fresh")], quantities=_PRINTED
    ),
    "dcgan_sites": _example("dcgan_sites.py --epochs 1", 3, _STEPS),
    "ddp_cnn": _example("ddp_cnn.py --codec int8 --steps 4", 2, None),
    "demo": Program([_alone("examples/demo.py --epochs 2", "fresh")], quantities=_COMPLETION, is_slow=True),
    "digits_as_png": _example("digits_as_png.py photos", 1, _PRINTED),
    "elastic_ddp": _example("elastic_ddp.py --epochs 1", 2, _STEPS),
    "elastic_local_sgd": _example("elastic_local_sgd.py --rounds 2 --every 4", 2, None),
    "elastic_lowrank": _example("elastic_lowrank.py --steps 8", 2, _STEPS),
    "elastic_training": _example("elastic_training.py --steps 6 --every 3", 2, None),
    "exchange_ring": _example("exchange_ring.py", 1, _PRINTED),
    "follow_weights": _with_gpt2("follow_weights.py --steps 2"),
    "fsdp_mlp": _example("fsdp_mlp.py --codec int8 --gather-codec int8 --steps 4", 2, None),
    "gan_accelerate": _example("gan_accelerate.py", 2, _STEPS, is_slow=True),
    "gan_lightning": _example("gan_lightning.py", 2, _STEPS, is_slow=True),
    "gan_two_ddp": _example("gan_two_ddp.py --codec int8 --steps 4", 2, None),
    "gossip_classifier": _example("gossip_classifier.py --steps 6", 3, None),
    "local_sgd_mlp": _example("local_sgd_mlp.py --every 4 --steps 10", 2, None),
    "plain_ac_gan": _example("plain_ac_gan.py", 1, _COMPLETION),
    "serve_weights": Program(
        [_alone(f"examples/serve_weights.py {role} weights") for role in ("train", "serve")],
        quantities=_STEPS,
    ),
    "points_sites": _example("points_sites.py", 3, _STEPS),
    "table_sites": _example("table_sites.py", 3, _STEPS, is_slow=True),
    "trainer_gpt2": _with_gpt2("trainer_gpt2.py --steps 6"),
    "translation_sites": _example("translation_sites.py", 3, _STEPS, is_slow=True),
    "which_codec": _example("which_codec.py", 1, _COMPLETION),
}

PAGES = {
    "readme": ("README.md", "dance.attach"),
    "package_ddp": ("PACKAGE.md", "dance.attach"),
    "package_gan": ("PACKAGE.md", "dance.gan.attach"),
    "saving": ("docs/saving.md", "init_process_group"),
    "gossip": ("docs/training.md", "dance.ChocoGossip("),
    "probe": ("docs/bandwidth.md", "dd.probe()"),
    "policy": ("docs/bandwidth.md", "auto.believe"),
    "meter": ("docs/bandwidth.md", "meter.observe"),
    "encode": ("docs/codecs.md", "encode_feedback"),
    "publish": ("docs/patches.md", "import Follower, Publisher"),
    "diff": ("docs/patches.md", "import apply, diff"),
    "run": ("docs/train/algorithms.md", "result.bytes_sent"),
}
"""The page of each whole program of the manual, and words that only its block contains."""
SHORTER = ("rounds=2000", "rounds=4")
"""The only edit of those blocks."""


def _page(name: str, ranks: int, quantities: list[str] | None) -> Program:
    launch = _launch(f"pages/{name}.py", ranks) if ranks > 1 else _alone(f"pages/{name}.py")
    return Program([launch], quantities=quantities)


_PAGE_PROGRAMS = {
    "readme": _page("readme", 2, _COMPLETION),
    "package_ddp": _page("package_ddp", 2, _STEPS),
    "package_gan": _page("package_gan", 3, _STEPS),
    "saving": _page("saving", 2, None),
    "gossip": _page("gossip", 4, None),
    "probe": _page("probe", 2, _COMPLETION),
    "policy": _page("policy", 1, _COMPLETION),
    "meter": _page("meter", 1, _PRINTED),
    "encode": _page("encode", 1, _COMPLETION),
    "publish": _page("publish", 1, _PRINTED),
    "diff": _page("diff", 1, _COMPLETION),
    "run": _page("run", 1, _COMPLETION),
}

PROGRAMS = {
    **_list_gans("model-parallel"),
    **_list_gans("data-parallel"),
    **_list_gan_methods(),
    **_list_gradients("ddp", 2),
    **_list_gradients("hsdp", 4),
    **_list_attach(),
    **_list_warm_ups(),
    **_list_synchronous(),
    **_list_local_sgd(),
    **_list_trainers("transformers"),
    **_list_trainers("accelerate"),
    **_list_trainers("lightning"),
    **_list_folders(),
    **{f"example-{name}": program for name, program in EXAMPLES.items()},
    **{f"page-{name}": program for name, program in _PAGE_PROGRAMS.items()},
}
