"""The benchmark of a start after many rounds."""
