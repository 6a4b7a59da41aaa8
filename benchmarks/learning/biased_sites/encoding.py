"""The conversion of a table into the inputs of a network, without PyTorch."""

from typing import Any

import numpy as np
import pandas as pd

MAX_STANDARD_SCORE = 5
"""The limit on standardized numbers, which keeps a single outlier from dominating a loss."""


def encode_columns(table: pd.DataFrame) -> Any:
    """Return a float32 array of standardized numbers and one-hot categories. A missing number becomes the mean."""
    numbers = table.select_dtypes("number")
    standardized = ((numbers - numbers.mean()) / numbers.std()).fillna(0).clip(-MAX_STANDARD_SCORE, MAX_STANDARD_SCORE)
    indicators = [pd.get_dummies(table[name]) for name in table if name not in numbers]
    return np.column_stack([standardized, *indicators]).astype(np.float32)
