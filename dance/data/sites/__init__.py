"""A site's images for `dance fit`, checked once and read on demand. **Begin with `folder_index`.**

folder_index, folder_dataset, held_out    the list of images, their pixels, and their split
screening                                 images that are set aside, such as a trained patient's test images
site_table, table_survey, table_rows      the table: its text, its index, and the rows of an index
dataset_files                             a Dataset as such a table
picture_survey, mask_survey               what the pixels of all files tell
mask_pixels, mask_classes                 masks of values, and what these mean
structures, coco                          masks with names
layout, notes                             the options, and what was left out
"""
