"""The paths of the checkout and of the interpreter that has TensorFlow and JAX."""

from pathlib import Path

ROOT = Path(__file__).parents[3]
OTHERS = ROOT / ".tools" / "frameworks" / "bin" / "python"
