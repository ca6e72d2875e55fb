"""The entry point of the `dance` command: the table of its subcommands, and the reporting of errors.

Subcommands import what they need only when they run, so that `--help` is fast and works without torch.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal, NoReturn

from dance.base.launch import EXIT_INTERRUPTED, interrupt_on_stop_signals
from dance.base.site_names import add_site_names
from dance.base.write_text import escape_invisible, make_stdout_lenient
from dance.cli import fit, measuring
from dance.cli.dispatch import EXIT_BAD_ARGUMENTS, EXIT_FAILURE, Command, NoConfig, dispatch
from dance.cli.parsing import parse
from dance.errors import DanceError, remedy
from dance.gan.fitting.config import FitConfig

_WAIT_FOR_FIRST_RANK_S = 5.0
_LAUNCHER_FLAGS = ("--local_rank=", "--local-rank=")  # deepspeed and torch.distributed.launch put them first


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs one command; returns the exit code: 0, 1 after a failure, 2 for bad arguments, 130 after Ctrl-C.

    Errors are one line on stderr; DANCE_TRACEBACK=1 shows where they were raised.
    """
    words = list(sys.argv[1:] if arguments is None else arguments)
    make_stdout_lenient()  # escapes characters that the terminal cannot encode, instead of raising
    try:
        with interrupt_on_stop_signals():
            return _run_command(words)
    except KeyboardInterrupt:
        return _fail("stopped by Ctrl-C", EXIT_INTERRUPTED)
    except BrokenPipeError:  # as in `dance info | head -1`; the flush at exit must not fail again
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_FAILURE
    except DanceError as error:
        return _fail(str(error), EXIT_FAILURE)
    except ValueError as error:
        # Under torchrun all processes of a machine find the same error in the same arguments. The first
        # prints it and torchrun stops the others; one that is still running then has a different error.
        local_rank = os.environ.get("LOCAL_RANK", os.environ.get("RANK", "0"))
        if local_rank != "0" and not _shows_traceback():
            time.sleep(_WAIT_FOR_FIRST_RANK_S)
        return _fail(str(error), EXIT_BAD_ARGUMENTS)
    except ImportError as error:
        return _fail(remedy("this command", error) or str(error), EXIT_FAILURE)
    except OSError as error:
        prefix = f"{error.filename}: " if error.filename else ""
        return _fail(f"{prefix}{error.strerror or error}", EXIT_FAILURE)


def _run_command(words: list[str]) -> int:
    match words:
        case [launcher_flag, "run", *arguments] if launcher_flag.startswith(_LAUNCHER_FLAGS):
            _run_program(arguments, launcher_flags=[launcher_flag])  # replaces this process
        case ["run" | "join", *_]:  # A user's program gets its arguments as they are.
            return dispatch("dance", COMMANDS, words)
    return dispatch("dance", COMMANDS, [_expand_home(word) for word in words])


def _expand_home(word: str) -> str:
    """Expands `--out=~/runs` and a quoted "~/runs", which shells leave as they are."""
    if word.startswith("~/"):
        return os.path.expanduser(word)
    flag, _, value = word.partition("=")
    if flag.startswith("--") and value.startswith("~"):
        return f"{flag}={os.path.expanduser(value)}"
    return word


def _fail(message: str, exit_code: int) -> int:
    """Prints the error that is being handled and returns `exit_code`; with DANCE_TRACEBACK it re-raises."""
    if _shows_traceback():
        raise
    rank = os.environ.get("RANK")
    if rank is not None:
        message = f"node {rank}: {message}"
    message = add_site_names(f"dance: {message}")  # adds the names of sites to the numbers of nodes
    with suppress(OSError):  # The terminal may have been closed.
        print(escape_invisible(message, lines=True), file=sys.stderr)
    return exit_code


def _shows_traceback() -> bool:
    return os.environ.get("DANCE_TRACEBACK", "") not in ("", "0")


def _run_sample(arguments: list[str]) -> int:
    from dance.cli import sample

    return sample.sample(arguments)


def _run_learn(arguments: list[str]) -> int:
    from dance.cli import learn

    return learn.learn(arguments)


def _run_check(arguments: list[str]) -> int:
    from dance.cli import clearing

    return clearing.check(arguments)


def _run_clear(arguments: list[str]) -> int:
    from dance.cli import clearing

    return clearing.clear(arguments)


def _run_evaluate(arguments: list[str]) -> int:
    from dance.cli import evaluate

    return evaluate.evaluate(arguments)


def _run_invite(arguments: list[str]) -> int:
    from dance.cli import sites

    return sites.invite(arguments)


def _run_join(arguments: list[str]) -> int:
    from dance.cli import sites

    return sites.join(arguments)


def _run_program(arguments: list[str], launcher_flags: Sequence[str] = ()) -> NoReturn:
    from dance.cli import run

    run.run(arguments, launcher_flags)


def _run_diff(arguments: list[str]) -> int:
    from dance.cli import patches

    return patches.diff(arguments)


def _run_patch(arguments: list[str]) -> int:
    from dance.cli import patches

    return patches.patch(arguments)


def _run_train(arguments: list[str]) -> int:
    from dance.cli import gans

    return gans.train(arguments)


def _run_compare(arguments: list[str]) -> int:
    from dance.cli import gans

    return gans.compare(arguments)


def _run_by_hand(arguments: list[str]) -> int:
    from dance.cli import by_hand

    return dispatch("dance by-hand", by_hand.COMMANDS, arguments)


def _run_data(arguments: list[str]) -> int:
    from dance.cli import data

    return dispatch("dance data", data.COMMANDS, arguments)


@dataclass(frozen=True, kw_only=True)
class CompletionConfig:
    shell: Literal["bash", "fish", "tcsh", "zsh"]
    """Shell to print the script for."""


def _print_completion(arguments: list[str]) -> int:
    description = """Print a shell completion script for commands, flags and their values.

examples:
  source <(dance completion bash)    # in this shell; as a line of ~/.bashrc, in all
  dance completion bash > ~/.local/share/bash-completion/completions/dance    # with bash-completion
  dance completion zsh > "${fpath[1]}/_dance"
  dance completion fish > ~/.config/fish/completions/dance.fish"""
    config = parse(CompletionConfig, "dance completion", description, arguments)
    from dance.cli import by_hand, data
    from dance.cli.completion import build_script

    summaries = {name: command.summary for name, command in COMMANDS.items()}
    summaries |= {f"data {name}": command.summary for name, command in data.COMMANDS.items()}
    summaries |= {f"by-hand {name}": command.summary for name, command in by_hand.COMMANDS.items()}
    print(build_script(config.shell, _collect_config_classes(), summaries))
    return 0


def _collect_config_classes() -> dict[str, type[Any]]:
    """Returns the dataclass that defines the flags of each command, for shell completion."""
    from dance.cli import (
        bench,
        by_hand,
        calibrate,
        calibrate_gan,
        codecs,
        data,
        evaluate,
        gans,
        patches,
        run,
        sample,
        sites,
    )
    from dance.gan.builtin.compare import command
    from dance.gan.clearing.config import CheckConfig, ClearConfig
    from dance.gan.learning.config import LearnConfig

    return {
        "info": measuring.InfoConfig,
        "bench": bench.BenchConfig,
        "codecs": codecs.CodecsConfig,
        "calibrate": calibrate.CalibrateConfig,
        "calibrate gan": calibrate_gan.CalibrateGanConfig,
        "diff": patches.DiffConfig,
        "patch": patches.PatchConfig,
        "fit": FitConfig,
        "train": gans.TrainConfig,
        "sample": sample.SampleConfig,
        "learn": LearnConfig,
        "check": CheckConfig,
        "clear": ClearConfig,
        "evaluate": evaluate.EvaluateConfig,
        "run": run.RunConfig,
        "invite": sites.InviteConfig,
        "join": sites.JoinConfig,
        "by-hand": NoConfig,
        "compare": command.CompareConfig,
        "data": NoConfig,
        "data list": NoConfig,
        "data fetch": data.FetchConfig,
        "data spent": data.SpentConfig,
        "completion": CompletionConfig,
        "by-hand summary": by_hand.SummaryConfig,
        "by-hand plan": by_hand.PlanConfig,
        "by-hand train": by_hand.TrainConfig,
        "by-hand gaussians": by_hand.GaussiansConfig,
        "by-hand private": by_hand.PrivateConfig,
        "by-hand join": by_hand.JoinConfig,
        "by-hand show": by_hand.ShowConfig,
    }


# The headings of `dance --help`.
_CODECS = "run microbenchmarks"
_MAIN = "train a GAN on folders"
_IMAGES = "get images and score them"
_PUBLISHING = "publish samples"
_SITES = "connect sites behind NAT"
_SETUP = "set up"
_OTHER_TRAFFIC = "compress other programs and checkpoints"
_OTHER_TRAINING = "other ways to train"

COMMANDS = {
    "bench": Command("benchmark the codecs on this machine", measuring.run_bench, _CODECS),
    "codecs": Command(
        "compare the size and error of codecs, also on your tensors", measuring.compare_codecs, _CODECS
    ),
    "calibrate": Command(
        "find the best codec for each bandwidth on this machine", measuring.run_calibration, _CODECS
    ),
    "fit": Command("train one generator on the image folders of several sites", fit.fit, _MAIN),
    "sample": Command("generate images with a trained generator", _run_sample, _MAIN),
    "learn": Command("train a site's own network on samples and on its images", _run_learn, _MAIN),
    "data": Command("list or download data sets; show privacy budgets", _run_data, _IMAGES),
    "evaluate": Command("score generators by DINOv2, and test for copies", _run_evaluate, _IMAGES),
    "check": Command("at a site, test a drawn set for copies and membership", _run_check, _PUBLISHING),
    "clear": Command("remove what the sites' checks have found from a drawn set", _run_clear, _PUBLISHING),
    "invite": Command("write invitations for a hub and its sites", _run_invite, _SITES),
    "join": Command("run a torch.distributed program with an invitation", _run_join, _SITES),
    "info": Command("show the version, CPU features and GPU support", measuring.show_info, _SETUP),
    "completion": Command("complete commands and flags in your shell", _print_completion, _SETUP),
    "run": Command("run any command with compressed collectives", _run_program, _OTHER_TRAFFIC),
    "diff": Command("write a lossless patch between two checkpoints", _run_diff, _OTHER_TRAFFIC),
    "patch": Command("restore a checkpoint from an older one and a patch", _run_patch, _OTHER_TRAFFIC),
    "train": Command(
        "train with the least traffic, privately, or by other algorithms", _run_train, _OTHER_TRAINING
    ),
    "by-hand": Command("train offline, by exchanging files", _run_by_hand, _OTHER_TRAINING),
    "compare": Command("train several algorithms and compare their results", _run_compare, _OTHER_TRAINING),
}
