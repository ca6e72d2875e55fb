"""A site's images for `dance fit`, checked once and read on demand. **Begin with `table_rows`.**

table_rows, site_table, table_index       the rows that say what files mean, their file, and their index
folder_index, folder_dataset, held_out    the list of images, their pixels, and their split
dataset_files                             a Dataset as such a table
site_files, picture_survey, mask_survey   what the pixels of all files tell
mask_pixels, mask_classes                 masks of values, and what these mean
structures, coco                          masks with names
layout, notes                             the options, and what was left out
migration                                 converts the pickles of earlier versions
"""
