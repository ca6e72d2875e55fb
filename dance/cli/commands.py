"""The entry point of the `dance` command: the table of its subcommands, and the reporting of errors.

Subcommands import what they need only when they run, so that `--help` is fast and works without torch.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pkgutil import resolve_name

from dance.base.launch import EXIT_INTERRUPTED, interrupt_on_stop_signals
from dance.base.site_names import add_site_names
from dance.base.write_text import escape_invisible, make_stdout_lenient
from dance.cli.dispatch import EXIT_BAD_ARGUMENTS, EXIT_FAILURE, Command, dispatch
from dance.errors import DanceError, remedy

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
            from dance.cli import run

            run.run(arguments, launcher_flags=[launcher_flag])  # replaces this process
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


def _defer(name: str) -> Callable[[list[str]], int]:
    """Returns the function "module.function" of this package, which is imported only when it is called."""
    return lambda arguments: int(resolve_name(f"dance.cli.{name}")(arguments))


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
    "bench": Command("benchmark the codecs on this machine", _defer("measuring.run_bench"), _CODECS),
    "codecs": Command(
        "compare the size and error of codecs, also on your tensors",
        _defer("measuring.compare_codecs"),
        _CODECS,
    ),
    "calibrate": Command(
        "find the best codec for each bandwidth on this machine", _defer("measuring.run_calibration"), _CODECS
    ),
    "fit": Command("train one generator on the image folders of several sites", _defer("fit.fit"), _MAIN),
    "sample": Command("generate images with a trained generator", _defer("sample.sample"), _MAIN),
    "learn": Command("train a site's own network on samples and on its images", _defer("learn.learn"), _MAIN),
    "data": Command(
        "list or download data sets; show privacy budgets", _defer("data.choose_command"), _IMAGES
    ),
    "evaluate": Command(
        "score generators by DINOv2, and test for copies", _defer("evaluate.evaluate"), _IMAGES
    ),
    "check": Command(
        "at a site, test a drawn set for copies and membership", _defer("clearing.check"), _PUBLISHING
    ),
    "clear": Command(
        "remove what the sites' checks have found from a drawn set", _defer("clearing.clear"), _PUBLISHING
    ),
    "invite": Command("write invitations for a hub and its sites", _defer("sites.invite"), _SITES),
    "join": Command("run a torch.distributed program with an invitation", _defer("sites.join"), _SITES),
    "info": Command("show the version, CPU features and GPU support", _defer("measuring.show_info"), _SETUP),
    "completion": Command(
        "complete commands and flags in your shell", _defer("completion.print_script"), _SETUP
    ),
    "run": Command("run any command with compressed collectives", _defer("run.run"), _OTHER_TRAFFIC),
    "diff": Command("write a lossless patch between two checkpoints", _defer("patches.diff"), _OTHER_TRAFFIC),
    "patch": Command(
        "restore a checkpoint from an older one and a patch", _defer("patches.patch"), _OTHER_TRAFFIC
    ),
    "train": Command(
        "train with the least traffic, privately, or by other algorithms",
        _defer("gans.train"),
        _OTHER_TRAINING,
    ),
    "by-hand": Command(
        "train offline, by exchanging files", _defer("by_hand.choose_command"), _OTHER_TRAINING
    ),
    "compare": Command(
        "train several algorithms and compare their results", _defer("gans.compare"), _OTHER_TRAINING
    ),
}
