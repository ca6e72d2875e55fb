"""What all readers share: pictures and their ranges, the files of a folder, names, and downloads.

pages, picture, value_range          the decoding of files, and their conversion to pixels
folder_tree, case_files, key_names   a folder's files, and what the names of files and arrays tell
labels, label_text, class_names      the numbers, spellings and order of classes
images, reading, download            `ImageData`, the helpers of readers, and verified downloads
"""
