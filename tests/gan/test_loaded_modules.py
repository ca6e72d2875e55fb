"""`gan.attach` does not load `gan.run`, and both load their optional parts only on demand."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def list_loaded_modules(code):
    """Runs ``code`` in a new process, and returns the modules that it has loaded."""
    program = f"import sys, dance.gan\n{code}\nprint(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, cwd="/")
    assert done.returncode == 0, done.stderr
    return set(done.stdout.split())


def test_attach_loads_neither_the_runner_nor_local_sgd():
    modules = list_loaded_modules("dance.gan.attach\nimport dance.gan.attached.saving.checkpoints")
    gan_packages = {name.split(".")[2] for name in modules if name.startswith("dance.gan.")}
    assert gan_packages == {"attached", "common", "noise", "scores"}
    assert "dance.local_sgd" not in modules


def test_configs_are_found_without_an_import_and_need_no_torch():
    modules = list_loaded_modules("dance.gan.RunConfig()")
    assert "torch" not in modules
