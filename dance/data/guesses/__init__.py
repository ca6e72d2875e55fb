"""Turns a folder into the rows of a table, by its names. Users can edit those, so this gets no new rules.

``dance train`` and ``dance fit`` guess splits differently, because stored runs depend on both ways.

folder_survey                             applies the others, and writes the rows of a site
folder_layout, site_layout, patients      splits, classes and patients, from subfolders
mask_files, outline_files, side_files     masks, files of structures, and previews
scan_files                                the scans that are images, and their patients
label_table, named_columns                classes and patients, from tables within the folder
table_files, tables, label_columns        those tables, the images that their rows name, and their labels
"""
