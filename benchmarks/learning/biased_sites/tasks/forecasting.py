"""Forecasts of time series with a GRU."""

from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np
import pandas as pd
import torch
from torch import Tensor, nn

from benchmarks.learning.biased_sites.tasks.base import Task, encode_table
from benchmarks.learning.public_tables import read_r_dataset

WINDOW_STEPS = 8
STATE_UNITS = 32
WEATHER_HORIZON_HOURS = 3
STATIONS = ("Clark_Lake", "Addison")
"""Stations of Chicago's trains in the business district and in a residential one."""


class _Forecaster(nn.Module):
    def __init__(self, inputs: int) -> None:
        super().__init__()
        self.gru = nn.GRU(inputs, STATE_UNITS, batch_first=True)
        self.head = nn.Linear(STATE_UNITS, 1)

    def forward(self, windows: Tensor) -> Any:
        states, _ = self.gru(windows)
        return self.head(states[:, -1])


def _forecasting_task(series: Mapping[str, pd.DataFrame]) -> Task:
    """Cut each source's series into windows. The column "target" of a window's last step is the value to predict."""
    steps = pd.concat([each.dropna() for each in series.values()], keys=list(series))
    sources = steps.index.get_level_values(0).to_numpy(str)
    inputs = encode_table(steps.drop(columns="target"))
    targets = encode_table(steps[["target"]])
    windows = np.lib.stride_tricks.sliding_window_view(np.arange(len(steps)), WINDOW_STEPS)
    windows = windows[sources[windows[:, 0]] == sources[windows[:, -1]]]
    last_steps = windows[:, -1]
    return Task(
        inputs[torch.tensor(windows)],
        targets[last_steps],
        partial(_Forecaster, inputs.shape[1]),
        sources[last_steps],
        rates={"Adam": 0.003},
        is_time_series=True,
    )


def weather() -> Task:
    """Predict the change in temperature over the next three hours. The sources are New York's three airports."""
    series = {}
    for airport, rows in read_r_dataset("nycflights13/weather").groupby("origin"):
        hours = rows.set_index(pd.to_datetime(rows.time_hour)).asfreq("h")
        readings = hours[["temp", "dewp", "humid", "wind_speed", "pressure", "hour"]].ffill()
        series[str(airport)] = readings.assign(target=readings.temp.shift(-WEATHER_HORIZON_HOURS) - readings.temp)
    return _forecasting_task(series)


def ridership() -> Task:
    """Predict the next day's passengers, relative to the station's mean in its first year. The sources are stations."""
    days = read_r_dataset("modeldata/Chicago")
    series = {}
    for station in STATIONS:
        passengers = days[station] / days[station].head(365).mean()
        series[station] = pd.DataFrame({"passengers": passengers, "target": passengers.shift(-1)})
    return _forecasting_task(series)
