"""The checks of correct results that the benchmarks make, at small sizes and without bounds on speed or accuracy."""
