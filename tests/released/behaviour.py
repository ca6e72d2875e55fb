"""Records what the installed dance does with ordinary folders, and what its main commands write and load.

    python tests/released/behaviour.py FILE    in the environment of a release

It uses only released names. tests/house/test_released_behaviour.py compares a record with today's.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import warnings
from collections import Counter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
sys.path.insert(0, str(Path(__file__).parents[1] / "support"))

from released import folders

RECORD = "behaviour.json"
HEAVY = (
    "torch",
    "torch._dynamo",
    "transformers",
    "PIL",
    "pydicom",
    "nibabel",
    "matplotlib",
    "scipy",
    "pandas",
)
_TINY = "--steps 2 --image-size 32 --batch-size 2"
COMMANDS = [
    "--help",
    "info",
    "fit --help",
    "fit missing",
    "fit pets --steps 0",
    "fit pets --labels --dry-run --out dry",
    f"fit pets --labels --out run {_TINY}",
    f"fit pairs --masks --no-evaluate --out masked {_TINY}",
    "sample run -n 4",
    "sample run -n 4",
    "sample run -n 4 --out drawn.npz",
    "sample run -n 4 --classes cat --site pets --out cats",
    "sample masked -n 2 --out Dataset001_Pairs",
    "sample old -n 4 --out from-old",
    "sample old -n 4 --out grid.png",
    "evaluate run",
    "train --simulate --d-nodes 2 --rounds 2 --evaluate-images 100 --out trained",
    "sample trained -n 4 --out points.npz",
    "codecs",
    "bench --codec int8 --operation encode --numel 1Ki --repetitions 1",
]
PROGRAMS = [
    "import dance",
    "import dance.distributed",
    "import dance.data; dance.data.index_folder('pets')",
    "import dance.gan; dance.gan.load_generator('old').sample(1)",
]
_REPORT = "import atexit, sys; atexit.register(lambda: print('\\nloaded', *sys.modules, file=sys.stderr))\n"


def read_folders():
    """Returns an entry for each layout, with and without labels."""
    from dance.data import index_folder
    from dance.errors import DanceError

    entries = {}
    for name, layout in folders.LAYOUTS.items():
        with tempfile.TemporaryDirectory() as scratch, warnings.catch_warnings():
            warnings.simplefilter("ignore")
            root = Path(scratch, "site")
            folders.write(root, layout)
            for labels in (False, True):
                try:
                    entry = _describe(index_folder(root, labels=labels), root)
                except (DanceError, ValueError):
                    entry = "refused"
                entries[f"{name}, with labels" if labels else name] = entry
    return entries


def _describe(index, root):
    """Returns the files of each split and class, with their number of slices or pages, unless it is 1."""
    groups = {}
    for split in ("train", "test"):
        counts = Counter((name, Path(page.path).relative_to(root)) for page, name in getattr(index, split))
        for (name, path), count in sorted(counts.items()):
            groups.setdefault(f"{split} {name}".strip(), []).append(f"{path} x{count}".removesuffix(" x1"))
    return groups


def run_commands():
    """Returns an entry for each command. They run in order, in one folder."""
    import tiny_dino
    import tiny_resnet

    entries = {}
    with tempfile.TemporaryDirectory() as scratch:
        root = Path(scratch, "work")
        folders.write(root / "pets", [f"{{cat,Guide Dog}}/{folders.ELEVEN}{folders.SIX}.png"])
        folders.write(root / "pairs", [f"{{images,masks}}/{folders.SIX}.png"])
        _write_run_of_0_11(root / "old")
        tiny_resnet.write(Path(scratch), width=64)
        tiny_dino.write(Path(scratch))
        environment = os.environ | {
            "DANCE_PRETRAINED": scratch,
            "HF_HUB_OFFLINE": "1",
            "OMP_NUM_THREADS": "1",
        }
        for command in COMMANDS:
            name = f"dance {command}" + (", again" if f"dance {command}" in entries else "")
            code = f"from dance.cli import main; sys.exit(main({command.split()}))"
            entries[name] = _run(code, root, environment)
        for program in PROGRAMS:
            entries[program] = _run(program, root, environment)
    return entries


def _write_run_of_0_11(folder):
    from safetensors.torch import save_file

    from dance.gan.styled import Generator

    site = {"name": "a", "channels": 3, "class_names": ["Basal Cell", "Melanoma"], "value_range": None}
    about = {"version": 1, "number": 1, "image_size": 32, "pad": False, "folders": []}
    folder.mkdir()
    (folder / "fit.json").write_text(json.dumps(about | {"sites": [site | {"holds_out": True}]}))
    weights = {name: x.contiguous() for name, x in Generator(3, 32, 1, 2).state_dict().items()}
    save_file(weights, folder / "generator.safetensors", {"round": "1200"})


def _run(code, root, environment):
    before = _list_files(root)
    command = [sys.executable, "-c", _REPORT + code]
    done = subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, timeout=600)
    modules = done.stderr.rpartition("\nloaded ")[2].split()
    written = sorted(_list_files(root) - before)
    return {"exit": done.returncode, "writes": written, "loads": [x for x in HEAVY if x in modules]}


def _list_files(root):
    """A run's number is random, and a folder of checkpoints counts as one file."""
    paths = (str(path.relative_to(root)) for path in root.rglob("*") if path.is_file())
    names = (re.sub(r"(?<=private/)(sent-)?[0-9a-f]{8}", r"\1RUN", path) for path in paths)
    return {re.sub(r"/checkpoints/.*", "/checkpoints", name) for name in names}


def write(path):
    lines = [
        f"{json.dumps(name, ensure_ascii=False)}: {json.dumps(entry, ensure_ascii=False)}"
        for name, entry in (read_folders() | run_commands()).items()
    ]
    Path(path).write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")


if __name__ == "__main__":
    write(sys.argv[1])
