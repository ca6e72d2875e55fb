"""What all readers share: pictures and their ranges, the files of a folder, names, and downloads."""
