"""The list of a consortium's sites, and how sites join and leave it."""
