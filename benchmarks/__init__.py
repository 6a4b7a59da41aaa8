"""Benchmarks of speed (`speed`) and model quality (`learning`). Run one with `python -m`, and add --help for options."""
