"""Made-up pictures of the sheets that three plants make, each with one flaw."""

import math
from random import Random

import numpy as np
from PIL import Image, ImageDraw

SIDE = 64
FLAWS = ["scratch", "stain", "bubble", "crack", "pits", "dent"]
COLOURS = {"alice": (150, 150, 160), "bob": (170, 145, 125), "carol": (135, 155, 140)}
"""Of each plant's sheets."""


def picture(plant: str, flaw: str, chance: Random) -> tuple[bytes, int]:
    """Its pixels, row by row in RGB, and the number of its flaw."""
    marks = Image.new("L", (SIDE, SIDE))
    _draw(ImageDraw.Draw(marks), flaw, chance)
    turned = marks.rotate(chance.uniform(0, 360), translate=(chance.randint(-12, 12), chance.randint(-12, 12)))
    grain = np.random.default_rng(chance.getrandbits(32)).normal(0, 8, (SIDE, SIDE))
    light = chance.uniform(-20, 20) + grain - np.asarray(turned) * chance.uniform(0.2, 0.45)
    pixels = (np.array(COLOURS[plant]) + light[..., None]).clip(0, 255).astype(np.uint8)
    return pixels.tobytes(), FLAWS.index(flaw)


def _draw(pen: ImageDraw.ImageDraw, flaw: str, chance: Random) -> None:
    middle, size, width = SIDE // 2, chance.randint(7, 18), chance.randint(1, 3)
    height = math.ceil(size * chance.uniform(0.6, 1))
    box = (middle - size, middle - height, middle + size, middle + height)
    match flaw:
        case "scratch":
            pen.line(box, 255, width)
        case "stain":
            pen.ellipse(box, 255)
        case "bubble":
            pen.ellipse(box, None, 255, width)
        case "crack":
            pen.line([(x, middle + chance.randint(-6, 6)) for x in range(middle - size, middle + size, 4)], 255, width)
        case "pits":
            for _ in range(chance.randint(4, 9)):
                pen.circle((middle + chance.randint(-size, size), middle + chance.randint(-size, size)), width, 255)
        case "dent":
            pen.arc(box, 0, chance.randint(120, 220), 255, width)
