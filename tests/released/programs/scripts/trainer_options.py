"""The flags and the data that the scripts of the three trainers share."""

import argparse
import json
import os

from regression import make_rows

BATCH_SIZE = 8
EPOCHS = 2
SAVED_STEP = 5

parser = argparse.ArgumentParser()
parser.add_argument("--attach", type=json.loads)
parser.add_argument("--own-data", action="store_true", help="the ranks have different data of equal length")
parser.add_argument("--save", action="store_true")
parser.add_argument("--resume", action="store_true")
options = parser.parse_args()

rows = make_rows(64, seed=int(os.environ["RANK"]) if options.own_data else 0)
