"""Pretrained networks: where their files come from, and the frozen ResNet against torch's own layers."""

from __future__ import annotations

import copy
import hashlib
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import tiny_resnet
import torch
from huggingface_hub import constants

from dance.errors import UnavailableError
from dance.gan.common.pretrained import RESNET18, REVISIONS, locate, resnet18

pytestmark = pytest.mark.slow


@pytest.fixture
def offline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setenv("DANCE_PRETRAINED", str(tmp_path))


@pytest.mark.usefixtures("offline")
@pytest.mark.parametrize("shape", [(2, 3, 64, 64), (1, 1, 28, 37)])
def test_maps_and_gradients_are_those_of_the_unfolded_layers(shape: tuple[int, ...], tmp_path: Path) -> None:
    oracle = tiny_resnet.write(tmp_path)
    images = (torch.rand(shape, generator=torch.Generator().manual_seed(0)) * 2 - 1).double()
    mean, deviation = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]]).view(2, 3, 1, 1)
    with torch.inference_mode():  # as an evaluation before the first training step
        network = resnet18()
        network(images)
    found = network(images.requires_grad_())
    expected = oracle.double()(((images + 1) / 2 - mean) / deviation)[:3]
    assert found[0].is_contiguous(memory_format=torch.channels_last)
    slopes = [torch.autograd.grad(sum(x.sum() for x in maps), images)[0] for maps in (found, expected)]
    for ours, theirs in zip([*found, slopes[0]], [*expected, slopes[1]], strict=True):
        assert (ours - theirs).norm() < 1e-5 * theirs.norm()  # folded weights are rounded to float32
    assert [x.dtype for x in resnet18()(images.bfloat16())] == [torch.bfloat16] * 3
    assert copy.deepcopy(network) is network is resnet18()


@pytest.mark.usefixtures("offline")
def test_missing_and_damaged_files_name_the_remedy(tmp_path: Path) -> None:
    with pytest.raises(UnavailableError, match=f"HF_HUB_OFFLINE.*hf download {RESNET18}.*DANCE_PRETRAINED"):
        resnet18()
    with pytest.raises(UnavailableError, match="neither a folder nor a name"):
        locate("./nowhere")
    (tmp_path / "resnet18.a1_in1k").mkdir()
    with pytest.raises(UnavailableError, match=r"lacks model\.safetensors"):
        locate(RESNET18)
    (tmp_path / "resnet18.a1_in1k" / "model.safetensors").write_text("version 1 of a pointer of Git LFS")
    with pytest.raises(UnavailableError, match="damaged"):
        resnet18()


@pytest.mark.usefixtures("offline")
def test_a_download_names_the_folder_that_lacks_the_network(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr("huggingface_hub.hf_hub_download", lambda *_, **__: "downloaded")
    locate(RESNET18)
    assert str(tmp_path / "resnet18.a1_in1k") in capsys.readouterr().err


@pytest.mark.usefixtures("offline")
def test_a_filled_cache_gives_the_pinned_revision_wherever_main_points(tmp_path: Path) -> None:
    cache = tmp_path / "hub" / f"models--{RESNET18.replace('/', '--')}"
    for revision in (REVISIONS[RESNET18], "b" * 40):
        (cache / "snapshots" / revision).mkdir(parents=True)
        (cache / "snapshots" / revision / "model.safetensors").touch()
    assert locate(RESNET18).name == REVISIONS[RESNET18]
    (cache / "refs").mkdir()
    (cache / "refs" / "main").write_text("b" * 40)
    assert locate(RESNET18).name == REVISIONS[RESNET18]


@pytest.mark.processes
@pytest.mark.exhaustive
def test_nodes_of_one_machine_download_once_and_then_need_no_server(tmp_path: Path) -> None:
    tiny_resnet.write(tmp_path)
    body = (tmp_path / "resnet18.a1_in1k" / "model.safetensors").read_bytes()
    requests: list[str] = []

    class Hub(BaseHTTPRequestHandler):
        def do_HEAD(self) -> None:
            requests.append(f"{self.command} {self.path.partition('/resolve/')[2]}")
            self.send_response(200)
            self.send_header("X-Repo-Commit", REVISIONS[RESNET18])
            self.send_header("ETag", hashlib.sha256(body).hexdigest())
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()

        def do_GET(self) -> None:
            self.do_HEAD()
            self.wfile.write(body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        environment = {
            name: value
            for name, value in os.environ.items()
            if not name.upper().startswith(("HF_", "DANCE_PRETRAINED")) and "PROXY" not in name.upper()
        }
        environment |= {"HF_ENDPOINT": f"http://127.0.0.1:{server.server_port}"}
        environment |= {"HF_HOME": str(tmp_path / "home"), "DANCE_CACHE": str(tmp_path / "cache")}
        environment |= {"HF_HUB_ETAG_TIMEOUT": "120", "HF_HUB_DOWNLOAD_TIMEOUT": "120"}
        code = "from dance.gan.common.pretrained import resnet18; print(type(resnet18()).__name__)"

        def start() -> subprocess.Popen[str]:
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            return subprocess.Popen([sys.executable, "-c", code], env=environment, text=True, **pipes)

        printed = "".join(node.communicate(timeout=170)[0] for node in [start(), start()])
        asked = len(requests)
        printed += start().communicate(timeout=170)[0]
        server.shutdown()
    assert printed.count("FrozenResNet") == 3, printed
    assert f"downloading model.safetensors of the pretrained network {RESNET18}" in printed
    assert requests.count(f"GET {REVISIONS[RESNET18]}/model.safetensors") == 1
    assert len(requests) == asked
