"""The code that runs inside the deployments. Flower and NVIDIA FLARE get copies of these files."""
