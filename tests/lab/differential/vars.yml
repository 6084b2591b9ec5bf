from_file: [1, "2"]
