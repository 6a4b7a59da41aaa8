"""Two hospitals with different scanners segment lesions in 3D volumes with MONAI."""
