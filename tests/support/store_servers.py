"""Places to publish at: a folder, and an S3 server (moto) and a web server on loopback, with faults."""

from __future__ import annotations

import io
import os
import secrets
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, quote, unquote

import fsspec
import pytest
from processes import HANGS_S

from dance.patches import locations

SECRET = "dummy-secret"
_NAME = "run [1]*"
Answer = tuple[int, dict[str, str], bytes]


class Server(ThreadingHTTPServer):
    """Serves ``folder``, or S3 if that is None.

    Attributes:
        faults: For the ending of a name, what happens to its next requests; "PUT ending" is for writes.
        denied: What S3 refuses, of "bucket", "list" and "delete".
        sent: Bytes of answers, by the file's suffix.
        released: Ends the fault "held".
    """

    def __init__(self, folder: Path | None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.folder = folder
        self.faults: dict[str, list[str]] = {}
        self.denied: set[str] = set()
        self.sent: Counter[str] = Counter()
        self.released, self.lock = threading.Event(), threading.Lock()


class _Handler(BaseHTTPRequestHandler):
    server: Server
    protocol_version = "HTTP/1.1"  # for "100 Continue"
    disable_nagle_algorithm = True

    def log_message(self, *_: Any) -> None:
        pass

    def do_GET(self) -> None:
        server, (path, _, query) = self.server, self.path.partition("?")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        method = {"GET": "", "PUT": "PUT "}.get(self.command)
        due = [left for key, left in server.faults.items() if left and key == f"{method}{_ending(path)}"]
        fault, self.close_connection = due[0].pop(0) if due else "", True
        if fault == "dropped":
            return
        if fault.isdecimal():
            status, headers, data = _refusal(int(fault))
        else:
            with server.lock:  # a conditional write is atomic on S3, but not in moto
                status, headers, data = (
                    self._file(path, query) if server.folder else self._s3(path, query, body)
                )
        self.send_response(status)
        for name, value in {"Content-Length": str(len(data)), **headers, "Connection": "close"}.items():
            if (name, fault) != ("Content-Length", "closed early"):
                self.send_header(name, value)
        self.end_headers()
        if fault == "held":
            server.released.wait(HANGS_S)
        data = data[: len(data) // 2] if fault in ("cut", "closed early", "silent") else data
        with suppress(OSError):
            server.sent[_ending(path)] += len(data) * (status < 300)
            self.wfile.write(b"" if self.command == "HEAD" else data)
        if fault == "silent":
            self.rfile.read(1)  # until the client gives up

    do_HEAD = do_PUT = do_POST = do_DELETE = do_GET  # noqa: N815

    def _file(self, path: str, query: str) -> Answer:
        if query != f"token={SECRET}" or "Authorization" not in self.headers:
            return _refusal(401)
        if not (file := Path(f"{self.server.folder}{unquote(path)}")).is_file():
            return _refusal(404)
        return 200, {}, file.read_bytes()

    def _s3(self, path: str, query: str, body: bytes) -> Answer:
        from werkzeug.test import EnvironBuilder, run_wsgi_app

        kind = (
            "list"
            if "prefix" in parse_qs(query)
            else "bucket"
            if path.count("/") < 2
            else self.command.lower()
        )
        if kind in self.server.denied:
            return _refusal(403)
        request = EnvironBuilder(
            path,
            f"http://{self.headers['Host']}",
            query,
            self.command,
            io.BytesIO(body),
            headers=[*self.headers.items()],
        )
        data, status, headers = run_wsgi_app(_moto(), request.get_environ(), buffered=True)
        if status.startswith("404") and "list" in self.server.denied:
            return _refusal(403)
        return int(status[:3]), dict(headers), b"".join(data)


def _ending(path: str) -> str:
    return "versions.json" if path.endswith("/versions.json") else os.path.splitext(path)[1]


def _refusal(status: int) -> Answer:
    code = "AccessDenied" if status == 403 else "Refused"
    return status, {}, f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode()


@cache
def _moto() -> Any:
    from moto.moto_server.werkzeug_app import create_backend_app

    return create_backend_app("s3")


@cache
def _s3_server() -> Server:
    """One for all tests, so that they share the client, which is slow to create."""
    threading.Thread(target=(server := Server(None)).serve_forever, daemon=True).start()
    return server


@dataclass(frozen=True)
class Place:
    """Where the publisher writes and the followers read; the test has ``files``, below ``root``."""

    to: str
    source: str
    files: Any
    root: str
    server: Any = None
    writing: dict[str, Any] = field(default_factory=dict)
    reading: dict[str, Any] = field(default_factory=dict)

    @property
    def is_s3(self) -> bool:
        return self.to.startswith("s3://")

    def names(self, ending: str) -> list[str]:
        self.files.invalidate_cache()
        names = (path.rpartition("/")[2] for path in self.files.ls(self.root, detail=False))
        return sorted(name for name in names if name.endswith(ending))


@contextmanager
def opened(kind: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Place]:
    for name in [name for name in os.environ if name.upper().startswith("AWS_") or "PROXY" in name.upper()]:
        monkeypatch.delenv(name)
    root = str(folder / _NAME)
    if kind == "folder":
        yield Place(root, root, fsspec.filesystem("file"), root)
    elif kind == "http":
        pytest.importorskip("aiohttp")
        monkeypatch.setattr(locations, "_SILENT_S", 2.0)
        with Server(folder) as server:
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            url = f"http://user:{SECRET}@127.0.0.1:{server.server_port}/{quote(_NAME)}?token={SECRET}"
            try:
                yield Place(root, url, fsspec.filesystem("file"), root, server)
            finally:
                server.released.set()
                server.shutdown()
    else:
        pytest.importorskip("moto")
        s3fs, server = pytest.importorskip("s3fs"), _s3_server()
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
            monkeypatch.setenv(name, os.devnull)
        monkeypatch.setattr(s3fs.S3FileSystem, "retries", 1)  # so that failures reach our code
        server.faults, server.denied, server.sent, server.released = {}, set(), Counter(), threading.Event()
        options = {"key": "dummy", "secret": SECRET, "endpoint_url": f"http://127.0.0.1:{server.server_port}"}
        options["config_kwargs"] = {"retries": {"total_max_attempts": 1}, "read_timeout": 3}
        files, bucket = s3fs.S3FileSystem(**options), f"models-{secrets.token_hex(4)}"
        files.mkdir(bucket)
        url = f"s3://{bucket}/team/{_NAME}"
        yield Place(url, url, files, url.removeprefix("s3://"), server, options, options)
