"""Write scikit-learn's handwritten digits as the image folders of two sites: python -m examples.pretrained FOLDER."""

import argparse
from pathlib import Path

import numpy as np
from PIL import Image
from sklearn.datasets import load_digits

SITES = ("north", "south")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    folder, digits = parser.parse_args().folder, load_digits()
    for number, (pixels, digit) in enumerate(zip(digits.images, digits.target, strict=True)):
        path = folder / SITES[number % len(SITES)] / str(digit) / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray((pixels * 255 / 16).astype(np.uint8)).save(path)
    print(f"Wrote {len(digits.images):,} images to {' and '.join(str(folder / site) for site in SITES)}.")


if __name__ == "__main__":
    main()
