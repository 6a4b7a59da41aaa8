"""A generated test of combinations of features (docs/development/contributing.md, "Combinations")."""
