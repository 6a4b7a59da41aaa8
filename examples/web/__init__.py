"""An example of a web app with several workers, which serves the models that another process trains."""
