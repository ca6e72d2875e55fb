"""Infers what a folder means from its names. A site's table overrules this, so it gets no new rules.

folder_survey                             applies the others, and makes the index
folder_layout, site_layout, patients      splits, classes and patients, from subfolders
mask_files, outline_files, side_files     masks, files of structures, and previews
label_table, named_columns                classes and patients, from tables within the folder
tables, table_files                       the rows of those tables, and the images that they name
label_columns, split_lists                their columns of classes and of splits
"""
