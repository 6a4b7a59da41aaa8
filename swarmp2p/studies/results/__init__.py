"""What a run leaves at a site: its manifest, its directory, its results and their comparison."""
