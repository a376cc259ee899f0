"""A user's own files as data: tables, NumPy archives, texts and folders of images. See `reader.read_file`."""
