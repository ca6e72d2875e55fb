"""Ordinary folders of images, as people have them. Entries are only ever added, since records name them.

A layout lists its files with the braces of a shell. A name that ends in / gets three pictures, and a table is
given as (name, lines). Names with "mask" or "gt" hold a mask, unless they begin with "face".
"""

import itertools
import re
import zlib
from pathlib import Path

import nibabel
import numpy as np
from PIL import Image
from pydicom import uid
from pydicom.dataset import Dataset

PRODUCTS = "{bottle,cable,capsule,carpet,grid,hazelnut,leather,nut,pill,screw,tile}"
ELEVEN = "{01,02,03,04,05,06,07,08,09,10,11}"
SIX = "{a,b,c,d,e,f}"
ROWS = [f"{name}.png,{'cat' if name < 'd' else 'dog'}" for name in "abcdef"]

LAYOUTS = {
    "flat": ["/"],
    "one picture": ["only.png"],
    "formats": ["a.png", "b.jpg", "c.JPEG", "d.bmp", "e.tif", "f.webp", "g.gif"],
    "camera names": ["DCIM/100CANON/IMG_{0001,0002,0003}.JPG"],
    "copies": ["a.png", "a (1).png", "a - Copy.png", "b.png"],
    "dots in names": ["{cat,dog}.{1,2}.jpg"],
    "prefixes": ["{cat,dog}_{1,2}.png"],
    "accents and spaces": ["{Épanchement pleural,naïve cells}/"],
    "other scripts": ["{猫,犬}/"],
    "signs": ["{HER2+,HER2-}/"],
    "capitals": ["{Benign,malignant}/"],
    "junk": ["{cat,dog}/", ".DS_Store", "Thumbs.db", "README.md", "cat/._0.png", "__MACOSX/cat/._0.png"],
    "hidden folders": ["{cat,dog}/", ".ipynb_checkpoints/", ".git/logo.png"],
    "a damaged file": ["{cat,dog}/", "cat/empty.png"],
    "an archive beside": ["{cat,dog}/", "pets.zip", "LICENSE"],
    "classes": ["{cat,dog,fox}/"],
    "one class": ["cells/"],
    "a wrapper": ["pets/{cat,dog}/"],
    "two wrappers": ["pets/pets/{cat,dog}/"],
    "images above classes": ["images/{cat,dog}/"],
    "images within classes": ["{cat,dog}/images/"],
    "a picture beside classes": ["{cat,dog}/", "overview.png"],
    "uneven depth": ["cat/", "dog/{indoor,outdoor}/"],
    "digits": ["{0,1,2}/"],
    "numbers": ["{5,10,20}/"],
    "padded numbers": [f"000{ELEVEN}/0.png"],
    "numbered names": ["{001.Albatross,002.Auklet,003.Blackbird}/"],
    "synsets": ["{n01440764,n02102040,n02979186}/"],
    "years": ["{2021,2022,2023}/"],
    "months": ["{202401,202402,202403}/"],
    "eleven months": [f"2024{ELEVEN}/0.png"],
    "dates": ["2024-01-{05,06,07}/"],
    "SNOMED codes": ["{254837009,363358000,93761005}/"],
    "ICD codes": ["{C50.9,C18.7,C34.1}/"],
    "cohorts": ["TCGA-{BRCA,COAD,LUAD}/"],
    "markers": ["{p16,p53,p63}/"],
    "magnifications": ["{benign,malignant}/{40X,100X}/"],
    "products with states": [f"{PRODUCTS}/{{normal,abnormal}}/0.png"],
    "grades with states": ["grade{1,2,3,4}/{positive,negative}/0.png"],
    "sides": ["{knee,hip}/{left,right}/"],
    "patients within classes": ["{benign,malignant}/patient{01,02,03}/0.png"],
    "classes within patients": [f"MRN44710{ELEVEN}/{{benign,malignant}}/0.png"],
    "patients": ["patient_{001,002,003}/"],
    "barcodes": ["TCGA-A1-A0S{B,D,E}/"],
    "train and test": ["{train,test}/{cat,dog}/"],
    "train and val": ["{train,val}/{cat,dog}/"],
    "three splits": ["{train,valid,test}/{cat,dog}/0.png"],
    "long names of splits": ["{Training,Testing}/{cat,dog}/"],
    "only train": ["train/{cat,dog}/"],
    "splits without classes": ["{train,test}/"],
    "test without classes": ["train/{cat,dog}/", "test/"],
    "test with another class": ["train/{cat,dog}/", "test/{cat,fox}/"],
    "splits within classes": ["{cat,dog}/{train,test}/"],
    "splits in names": ["{train,test}_{1,2}.png"],
    "two domains": ["{trainA,trainB,testA,testB}/"],
    "control and test": ["{control,test}/"],
    "drugs with groups": ["{aspirin,heparin}/{control,test}/"],
    "valid and invalid": ["{valid,invalid}/"],
    "a class named train": ["{bus,car,train}/"],
    "a class named test tube": ["{beaker,test tube}/"],
    "a class named overlay": ["{asphalt,asphalt_overlay,concrete}/"],
    "a class named mask": ["face_{with,without}_mask/"],
    "a class named logo": ["{logo,photo}/"],
    "a class named label": ["{bottle,label,cap}/"],
    "a class named preview": ["{final,preview}/"],
    "images and masks": ["{images,masks}/"],
    "masks by suffix": ["{a,b,c}{,_mask}.png"],
    "masks within classes": ["{benign,malignant}/{1,2}{,_mask}.png"],
    "masks within splits": ["{train,test}/{images,masks}/"],
    "masks by case": ["case{1,2,3}/{image,mask}.png"],
    "ground truth": ["{img,gt}/"],
    "overlays": ["{images,masks,overlays}/"],
    "thumbnails": ["{images,thumbnails}/"],
    "boxes in text": ["images/", "labels/{0,1,2}.txt"],
    "a table": [f"{SIX}.png", ("labels.csv", ["file,label", *ROWS])],
    "a table with semicolons": [
        f"{SIX}.png",
        ("labels.csv", [x.replace(",", ";") for x in ["file,label", *ROWS]]),
    ],
    "a table without extensions": [
        f"train/{SIX}.png",
        ("train.csv", ["id,label", *(x[0] + x[5:] for x in ROWS)]),
    ],
    "a table of metadata": [f"{SIX}.png", ("metadata.csv", ["file_name,label", *ROWS])],
    "a table of some": [f"{SIX}.png", ("labels.csv", ["file,label", *ROWS[1:-1]])],
    "a table beside classes": ["{cat,dog}/", ("counts.csv", ["kind,count", "cat,3", "dog,3"])],
    "sixteen bits": ["deep{0,1,2}.png"],
    "a stack": ["stack.tif"],
    "a series": ["series/{1,2,3}.dcm"],
    "series within classes": ["{benign,malignant}/p{1,2}/{1,2}.dcm"],
    "volumes": ["case{1,2}.nii.gz"],
    "volumes with masks": ["case{1,2}{,_mask}.nii.gz"],
    "channels of nnU-Net": ["imagesTr/case{1,2}_000{0,1}.nii.gz"],
    "a screenshot among scans": ["series/{1,2,3}.dcm", "screenshot.png"],
}


def write(root, layout):
    for entry in layout:
        if isinstance(entry, tuple):
            (root / entry[0]).write_text("\n".join(entry[1]) + "\n")
            continue
        for name in _expand(entry + "{0,1,2}.png" if entry.endswith("/") else entry):
            path = root / name.lstrip("/")
            path.parent.mkdir(parents=True, exist_ok=True)
            _write_file(path, name)


def _expand(pattern):
    parts = re.split(r"\{(.*?)\}", pattern)
    choices = [part.split(",") if index % 2 else [part] for index, part in enumerate(parts)]
    return map("".join, itertools.product(*choices))


def _draw(name, white, depth):
    """Returns smooth textures (depth, 32, 32), or a square for a mask."""
    if re.search(r"mask|\bgt\b", name) and not name.startswith("face"):
        return np.pad(np.full((depth, 16, 16), 255, np.uint8), [[0], [8], [8]])
    coarse = np.random.default_rng(zlib.crc32(name.encode())).random((depth, 6, 6), np.float32)
    planes = np.stack([Image.fromarray(x).resize((32, 32), Image.Resampling.BILINEAR) for x in coarse])
    return np.rint(planes * white).astype(np.uint8 if white == 255 else np.uint16)


def _write_file(path: Path, name):
    if name.endswith(".nii.gz"):
        nibabel.save(nibabel.Nifti1Image(_draw(name, 900, 4).T, np.eye(4)), path)
    elif name.endswith(".dcm"):
        dataset = Dataset()
        dataset.SOPClassUID = uid.MRImageStorage
        dataset.Modality = "MR"
        dataset.PatientID = str(zlib.crc32(str(Path(name).parent).encode()))
        dataset.SeriesInstanceUID = uid.generate_uid(entropy_srcs=[dataset.PatientID])
        dataset.set_pixel_data(_draw(name, 900, 1)[0], "MONOCHROME2", 16)
        dataset.save_as(path, enforce_file_format=True)
    elif path.suffix.lower() not in Image.registered_extensions() or path.name.startswith((".", "empty")):
        path.write_bytes(b"" if path.name.startswith("empty") else b"0 0.5 0.5 0.2 0.2\n")
    elif path.stem == "stack":
        first, *others = map(Image.fromarray, _draw(name, 255, 3))
        first.save(path, save_all=True, append_images=others)
    else:
        Image.fromarray(_draw(name, 4095 if name.startswith("deep") else 255, 1)[0]).save(path)
