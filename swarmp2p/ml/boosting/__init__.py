"""The parts of `BoostingLearner`: a linear model, boosted trees on top of it, and their exchange through a mean."""
