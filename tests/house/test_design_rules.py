"""Design rules of ARCHITECTURE.md that the import contracts in pyproject.toml cannot express."""

from __future__ import annotations

import ast
import re
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "dance"
APPLICATIONS = ("gan/", "data/", "race/", "cli/", "sites/", "patches/")
TORCH_INTERNALS = "distributed/groups/torch_internals.py"


def files_with(pattern: str) -> set[str]:
    paths = [path for path in PACKAGE.rglob("*.py") if re.search(pattern, path.read_text(encoding="utf-8"))]
    return {path.relative_to(PACKAGE).as_posix() for path in paths}


def files_calling(function: str, without: str = "") -> set[str]:
    """Returns the files with a call whose function matches, and which lacks that keyword argument."""
    return {
        name
        for name in files_with(rf"({function})\(")
        for call in ast.walk(ast.parse((PACKAGE / name).read_text(encoding="utf-8")))
        if isinstance(call, ast.Call)
        and re.search(rf"({function})$", ast.unparse(call.func))
        and without not in map(ast.unparse, call.keywords)
    }


def library_files_with(pattern: str) -> set[str]:
    return {name for name in files_with(pattern) if not name.startswith(APPLICATIONS)}


def test_only_torch_internals_uses_private_parts_of_c10d() -> None:
    """A release of torch that changes them then needs a fix in one file."""
    private_parts = r"c10d\._|_distributed_c10d|\._get_backend\(|_set_default_timeout"
    assert files_with(private_parts) == {TORCH_INTERNALS}


def test_only_one_module_searches_the_garbage_collector() -> None:
    assert files_with(r"gc\.get_(objects|referrers)") == {"base/instances.py"}


def test_no_file_of_another_site_is_unpickled() -> None:
    """The exceptions read what their own launcher has just written, or allow nothing but arrays."""
    pickles = r"pickle\.(loads?|Unpickler)\b|from \w*pickle import|(joblib|dill|marshal)\.load|read_pickle"
    assert files_with(pickles) == {
        "data/sets/pickled.py",
        "gan/common/ranks.py",
    }
    assert files_calling(r"torch\.load", without="weights_only=True") == {"gan/builtin/launch/processes.py"}
    assert files_calling(r"\.from_pretrained", without="use_safetensors=True") == set()
    assert (
        files_calling(
            r"\b(export|jit|torch\.hub|dcp)\.load|load_state_dict_from_url|load_pt2|PackageImporter"
        )
        == set()
    )
    assert files_calling(r"(gather|broadcast|scatter|recv)_object(_list)?") == set()
    assert files_with(r"allow_pickle=(?!False)|from torch(\.\w+)* import .*\bload\b") == set()


def test_the_library_does_not_ask_whether_it_runs_under_an_invitation() -> None:
    assert library_files_with(r"(?<!def )is_invited\(\)") == set()


def test_replicas_use_no_private_members_of_their_owners() -> None:
    assert library_files_with(r"\b_?(local|node|fresh)\._[a-z]") == set()


def test_methods_and_classes_are_replaced_only_through_the_module_with_undo() -> None:
    """The exceptions mark each gradient until it is read, and give a copy its plain class."""
    assert files_with(r"method-assign") == {"base/startup/dance_hooks.py"}  # it runs before dance is imported
    assert files_with(r"\.__class__ = ") == {
        "base/patching.py",
        "gan/attached/ac_gan/stub/hosted.py",
        "synchronous/gradient_watch.py",
    }
