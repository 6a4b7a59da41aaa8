"""What all applications know about a project directory, a study's run and the kinds of training script."""
