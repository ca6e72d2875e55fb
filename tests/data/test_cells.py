"""`dance data fetch cells`, from a local server with drawn images in the layout of TXL-PBC."""

import io
import threading
import zipfile
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import numpy as np
import pytest
from PIL import Image, ImageDraw

from dance.cli import main
from dance.data.sets import archives, cells, labs, white_cells

IMAGES = {  # the size, and the centre of the white cell
    "plain": ((360, 363), (0.4, 0.6)),
    "twin": ((360, 363), (0.4, 0.6)),
    "large": ((575, 575), (0.55, 0.45)),
    "wide": ((640, 480), (0.7, 0.5)),
    "at the edge": ((640, 480), (0.05, 0.5)),
    "resized": ((416, 416), (0.5, 0.5)),
}


def write_archive(path, compression=zipfile.ZIP_STORED, licence="MIT"):
    with zipfile.ZipFile(path, "w", compression) as archive:
        archive.writestr(f"top{compression}/LICENSE.txt", licence)
        for name, ((width, height), (x, y)) in IMAGES.items():
            image = Image.new("RGB", (width, height))
            box = (x * width - 20, y * height - 20, x * width + 20, y * height + 20)
            ImageDraw.Draw(image).ellipse(box, "white")
            image.save(buffer := io.BytesIO(), "JPEG")
            archive.writestr(f"top{compression}/T/images/val/{name}.jpg", buffer.getvalue())
            archive.writestr(f"top{compression}/T/labels/val/{name}.txt", f"1 .5 .5 .1 .1\n0 {x} {y} .1 .1\n")


@pytest.fixture
def archive(tmp_path, monkeypatch):
    write_archive(path := tmp_path / "served.zip")
    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)
    ) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setattr(cells, "URL", f"http://127.0.0.1:{server.server_port}/served.zip")
        monkeypatch.setattr(cells, "CONTENT_SHA256", archives.hash_contents(path, cells.SUFFIXES))
        monkeypatch.setenv("DANCE_DATA", str(tmp_path))
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        yield path
        server.shutdown()


def test_each_laboratory_gets_its_centred_cells_once_however_the_archive_is_packed(archive, tmp_path, capsys):
    write_archive(archive, zipfile.ZIP_DEFLATED)
    assert main(["data", "fetch", "cells"]) == 0
    for site in cells.SITES:
        [file] = (tmp_path / "cells" / site).iterdir()
        pixels = np.asarray(Image.open(file).convert("L"))
        assert np.argwhere(pixels > 128).mean(0) == pytest.approx(len(pixels) / 2, abs=1.5)
    assert "Gan" in capsys.readouterr().out
    assert {path.name for path in (tmp_path / "cells").iterdir()} == {
        *cells.SITES,
        "CREDITS.txt",
        "LICENSE.txt",
    }
    archive.unlink()
    assert main(["data", "fetch", "cells"]) == 0


@pytest.mark.parametrize(
    "spoil", [partial(write_archive, licence="other"), lambda path: path.write_text("x")]
)
def test_other_contents_are_refused_and_the_remedy_helps(archive, tmp_path, capsys, spoil):
    spoil(archive)
    assert main(["data", "fetch", "cells"]) == 1
    assert "TXL-PBC.zip by hand" in capsys.readouterr().err
    assert not list((tmp_path / "cells").iterdir())
    write_archive(tmp_path / "cells" / "TXL-PBC.zip")
    assert main(["data", "fetch", "cells"]) == 0


def write_labs(folder):
    """Serves 18 cells of each class at each laboratory. The red of a picture tells its class."""
    files = {source: {"LICENSE": source.name} for source in labs.CONTENT_SHA256}
    bccd_rows, tecom_rows = ["Image,Category"], ["image ID,class"]
    box = "<xmin>100</xmin><xmax>200</xmax><ymin>100</ymin><ymax>200</ymax>"
    for number in range(90):
        label = number % 5
        name = white_cells.CLASSES[label]
        Image.new("RGB", (320, 320), (50 * label, 2 * number, 0)).save(buffer := io.BytesIO(), "BMP")
        files[labs.BARCELONA][f"wbc/{name}/{number}.jpg"] = buffer.getvalue()
        files[labs.TECOM][f"Dataset 1/{number:03}.bmp"] = buffer.getvalue()
        files[labs.BCCD][f"BCCD/JPEGImages/BloodImage_{number:05}.jpg"] = buffer.getvalue()
        annotation = f"<a><object><name>WBC</name><bndbox>{box}</bndbox></object></a>"
        files[labs.BCCD][f"BCCD/Annotations/BloodImage_{number:05}.xml"] = annotation
        bccd_rows.append(f"{number},{name.upper()}")
        tecom_rows.append(f"{number},{label + 1}")
    files[labs.BCCD_LABELS]["labels.csv"] = "\n".join(bccd_rows)
    files[labs.TECOM]["Class Labels of Dataset 1.csv"] = "\n".join(tecom_rows)
    for source, contents in files.items():
        with zipfile.ZipFile(folder / source.commit, "w", zipfile.ZIP_DEFLATED) as archive:
            for path, content in contents.items():
                archive.writestr(f"top/{path}", content)
    return {source: archives.hash_contents(folder / source.commit, labs.SUFFIXES) for source in files}


def test_the_small_labs_have_some_classes_only_in_their_test_folders(archive, tmp_path, monkeypatch, capsys):
    digests = write_labs(tmp_path)
    monkeypatch.setattr(labs, "URL", cells.URL.replace("served.zip", "{commit}"))
    monkeypatch.setattr(labs, "CONTENT_SHA256", digests | {labs.TECOM: "0" * 64})
    assert main(["data", "fetch", "labs"]) == 1
    assert "SHA-256" in capsys.readouterr().err
    monkeypatch.setattr(labs, "CONTENT_SHA256", digests)
    assert main(["data", "fetch", "labs"]) == 0
    assert "Acevedo" in capsys.readouterr().out
    assert not list((tmp_path / "labs").glob("*.zip"))
    assert (tmp_path / "labs/LICENSE-bccd.txt").read_text() == labs.BCCD.name
    assert (tmp_path / "labs/LICENSE-tecom.txt").read_text() == labs.TECOM.name
    for site, trained_classes in labs.TRAINED_CLASSES.items():
        for label, name in enumerate(white_cells.CLASSES):
            train, test = (list((tmp_path / "labs" / site / x / name).glob("*")) for x in ("train", "test"))
            assert (len(train), len(test)) == ((12, 6) if name in trained_classes else (0, 18))
            assert {Image.open(path).getpixel((0, 0))[0] for path in train + test} == {50 * label}
