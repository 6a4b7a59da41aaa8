"""Privacy attacks on updates, and the accuracy cost of differential privacy: `python -m benchmarks.learning.privacy`.

To attack your own model, call `benchmarks.learning.privacy.membership.exposure`.
"""
