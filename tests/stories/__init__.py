"""Stories from the life of an app or a fleet. Each fails on a hang, a dead end, or a wrong model, figure or message."""
