"""Whole data sets in memory, for `load`, `fetch` and `dance train`: arrays, archives and Datasets.

in_memory, partitions              the choice of a reader, and the division among nodes
sources, archives                  datasets known by name, and GitHub's archives
cells, labs, white_cells           the white blood cells of three laboratories
cifar, idx, array_files, pickled   the readers of CIFAR, MNIST, files of arrays and pickles
dataset, arrays, pixels            Datasets and arrays, collected into one tensor
dataset_labels                     the labels of a Dataset, and the names of its parts' classes
pixel_table                        tables with one image per line
pixel_rows, pixel_columns          their header and rows, and their columns of pixels and of labels
"""
