"""A generated test of combinations of features (docs/development/testing.md, "Combinations")."""
