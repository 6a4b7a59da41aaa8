"""The example node's reader and learner. interop/manual/test_example_node.py runs the node as a process."""

import re
import runpy
import sys
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from examples.node import learner
from examples.node.learner import SENSORS, STATES, FloatArray, MachineState, NewReadings, predict_probabilities
from examples.node.readings_file import WINDOW_BYTES, ReadingsFile, Table
from examples.node.simulate_readings import CSV_HEADER, PHYSICAL_CENTERS, PHYSICAL_SCALES, readings
from swarmp2p import SchemaMismatch, simulate
from swarmp2p.ml.merge.tensors import read_schema, require_weights_match_schema

Model = Mapping[str, FloatArray]
FIRST = "60.5,3.25,12,-0.5,1450,75,0"
SECOND = "71,4.125,13.5,5,1390.5,80,2"
PLAIN = f"{CSV_HEADER}\n{FIRST}\n{SECOND}\n"
EXPECTED = [[60.5, 3.25, 12, -0.5, 1450, 75, 0], [71, 4.125, 13.5, 5, 1390.5, 80, 2]]


def table_of(*devices: int, physical: bool = True) -> Table:
    return np.loadtxt([line for device in devices for line in readings(device, physical=physical)], delimiter=",")


TEST_ROWS = table_of(*range(30, 36))


def write_table(path: Path, rows: Table, header: str = CSV_HEADER) -> Path:
    np.savetxt(path, rows, "%.7g", ",", header=header, comments="")
    return path


def append(path: Path, *lines: str) -> None:
    with path.open("a") as file:
        file.writelines(f"{line}\n" for line in lines)


def open_file(folder: Path, content: str | bytes) -> ReadingsFile:
    (folder / "readings.csv").write_bytes(content.encode() if isinstance(content, str) else content)
    return ReadingsFile(folder / "readings.csv", SENSORS, STATES)


def accuracy(model: Model, rows: Table = TEST_ROWS) -> float:
    return float((predict_probabilities(model, rows[:, :-1]).argmax(axis=1) == rows[:, -1]).mean())


def start_devices(folder: Path, tables: Iterable[Table]) -> list[MachineState]:
    return [MachineState(write_table(folder / f"{number}.csv", rows)) for number, rows in enumerate(tables)]


def train_round(devices: Sequence[MachineState], model: Model) -> Model:
    """Return the plain weighted mean of the devices' updates, without any of the library's own protection."""
    weights = []
    for device in devices:
        device.set_weights(model)
        weights.append(device.weight)
        device.train(20)
    updates = [device.get_weights() for device in devices]
    return {name: np.average([each[name] for each in updates], 0, weights).astype(np.float32) for name in model}


def simulate_accuracy(paths: Sequence[Path], rows: Table = TEST_ROWS) -> float:
    history = simulate(
        lambda member: MachineState(paths[member]),
        members=len(paths),
        rounds=10,
        sync_interval=20,
        evaluate=lambda device: accuracy(device.get_weights(), rows),
    )
    assert history.metric is not None
    return history.metric


def each_line(change: Callable[[list[str]], list[str]]) -> str:
    return "".join(",".join(change(line.split(","))) + "\n" for line in PLAIN.splitlines())


FORMS: dict[str, str | bytes] = {
    "plain": PLAIN,
    "semicolons": PLAIN.replace(",", ";"),
    "tabs": PLAIN.replace(",", "\t"),
    "spaces after commas": PLAIN.replace(",", ", "),
    "quotes": each_line(lambda fields: [f'"{field}"' for field in fields]),
    "decimal commas": PLAIN.replace(",", ";").replace(".", ","),
    "quoted decimal commas": each_line(lambda fields: [f'"{field.replace(".", ",")}"' for field in fields]),
    "byte order mark": f"\ufeff{PLAIN}",
    "CR": PLAIN.replace("\n", "\r"),
    "CRLF": PLAIN.replace("\n", "\r\n"),
    "trailing comma": PLAIN.replace("\n", ",\n"),
    "trailing comma in the header": PLAIN.replace("state", "state,"),
    "trailing comma in the readings": f"{CSV_HEADER}\n{FIRST},\n{SECOND},\n",
    "reversed columns": each_line(lambda fields: fields[::-1]),
    "timestamp": f"time,{CSV_HEADER}\n2026-03-04 10:00:00.5,{FIRST}\n2026-03-04 10:00:01.5,{SECOND}\n",
    "note in Latin-1": f'{CSV_HEADER},note\n{FIRST},"hot, 60 °C"\n{SECOND},\n'.encode("latin-1"),
    "capitals": PLAIN.upper(),
    "title and empty lines": f"Press 4, hall B\n\n{CSV_HEADER}\n\n{FIRST}\n,,,,,,\n{SECOND}\n",
    "repeated header": f"{CSV_HEADER}\n{FIRST}\n{CSV_HEADER}\n{SECOND}\n",
    "named states": PLAIN.replace(",0\n", ",Normal\n").replace(",2\n", ",broken\n"),
    "other spellings of numbers": PLAIN.replace("1450", "+1.45E3").replace("-", "−").replace(",2\n", ",2.0\n"),
    "unfinished line": PLAIN + FIRST,
}


@pytest.mark.parametrize("form", FORMS)
def test_the_usual_forms_give_the_same_readings(tmp_path: Path, caplog: pytest.LogCaptureFixture, form: str) -> None:
    assert open_file(tmp_path, FORMS[form]).read().tolist() == EXPECTED
    assert not caplog.messages


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("60,3,12,5,1450,0", "7 fields"),
        ("60,5,3,12,5,1450,75,0", "7 fields"),
        ("\0\0\0", "7 fields"),
        ("60,3,,5,1450,75,0", "current is not"),
        ("60,3,12,#DIV/0!,1450,75,0", "pressure is not"),
        ("nan,3,12,5,1450,75,0", "temperature is not"),
        ("60,1e300,12,5,1450,75,0", "vibration is not"),
        ('60,3,12,5,"1,450",75,0', "speed is ambiguous"),
        ("60,3,12,5,1450,75,3", "state is neither"),
        ("60,3,12,5,1450,75,0.5", "state is neither"),
    ],
)
def test_a_bad_line_is_skipped_and_named(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, line: str, cause: str
) -> None:
    assert open_file(tmp_path, f"{CSV_HEADER}\n{FIRST}\n{line}\n{SECOND}\n").read().tolist() == EXPECTED
    (message,) = caplog.messages
    assert f"line 3 of {tmp_path / 'readings.csv'}" in message
    assert cause in message


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (PLAIN.replace("speed", "rpm"), "names speed once"),
        (PLAIN.replace("state", "state,noise"), "names noise once"),
        (f"{FIRST}\n{SECOND}\n", f"line 1 is '{FIRST}'"),
        (PLAIN.encode("utf-16"), "UTF-8"),
        (PLAIN + each_line(lambda fields: fields[::-1]), "Line 4 changes the header"),
        (f"{CSV_HEADER}\n60,3,12,5,1.450,75,0\n".replace(",", ";"), "speed is ambiguous"),
        (CSV_HEADER.replace(",", ";") + "\n60,5;3;12;5;1.450;75;0\n", "speed is ambiguous"),
    ],
    ids=["missing", "twice", "no header", "UTF-16", "two headers", "unknown mark", "thousands"],
)
def test_an_ambiguous_file_gets_one_message_and_no_guess(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, content: str | bytes, cause: str
) -> None:
    file = open_file(tmp_path, content)
    assert [len(file.read()), len(file.read())] == [0, 0]
    (message,) = caplog.messages
    assert cause in message


def test_three_decimals_are_read_if_a_setting_or_another_value_rules_out_thousands(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    header = CSV_HEADER.replace(",", ";")
    assert open_file(tmp_path, f"{header}\n60;3,125;12;5;1450;75;0\n").read()[0, 1] == 3.125
    monkeypatch.setenv("DECIMAL_MARK", ",")
    assert open_file(tmp_path, f"{header}\n60;3,125;12;5;950;75;0\n").read()[0, 1] == 3.125


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_a_long_file_gives_its_recent_readings_and_true_line_numbers(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, newline: str
) -> None:
    title = "x" * ((WINDOW_BYTES - len(CSV_HEADER) - 3) % (len(FIRST) + 2))  # The first chunk ends inside a CRLF.
    lines = [title, CSV_HEADER, *[FIRST] * 5000, "bad and old", *[SECOND] * 5000, "bad and new", FIRST, ""]
    table = open_file(tmp_path, newline.join(lines)).read()
    assert WINDOW_BYTES // 30 < len(table) < WINDOW_BYTES // 27
    assert table.tolist() == [EXPECTED[1]] * (len(table) - 1) + [EXPECTED[0]]
    (message,) = caplog.messages
    assert "line 10004 " in message


def test_a_lasting_problem_is_reported_only_as_it_grows_tenfold(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = open_file(tmp_path, PLAIN)
    for number in range(30):
        append(tmp_path / "readings.csv", f"{number},3,12,5,error,75,0")
        assert file.read().tolist() == EXPECTED
    append(tmp_path / "readings.csv", "another problem")
    file.read()
    assert re.findall(r"Skipping line (\d+)", caplog.text) == ["4", "13", "34"]


def test_a_node_sits_out_until_its_file_has_new_valid_readings(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "readings.csv"
    node = NewReadings(path)
    assert (node.weight, node.weight, node.evaluate()) == (0, 0, None)
    (message,) = caplog.messages
    assert f"Waiting for readings in {path}" in message

    write_table(path, table_of(1))
    assert 220 < node.weight < 260
    node.train(1)
    append(path, "65535,65535,65535,65535,65535,65535,0")
    assert node.weight == 0
    path.rename(tmp_path / "rotated.csv")
    assert node.weight == 0
    assert node.evaluate() is not None
    write_table(path, table_of(1, 2))
    assert 440 < node.weight < 520


def test_the_drafts_metric_sees_the_gains_that_accuracy_misses(tmp_path):
    metric = tomllib.loads(Path(learner.__file__).with_name("draft.toml").read_text())["metric"]
    assert metric["direction"] == "minimize"
    devices = start_devices(tmp_path, [table_of(1), table_of(2)[:200]])
    model = initial = learner.initial_model(table_of(0))
    scores = []
    for _ in range(8):
        model = train_round(devices, model)
        for device in devices:
            device.set_weights(model)
        scores.append(sum(device.evaluate()[metric["name"]] for device in devices))
    assert scores == sorted(set(scores), reverse=True)
    assert accuracy(model) > accuracy(train_round(devices, initial))


def test_training_improves_the_metric_and_is_deterministic(tmp_path: Path) -> None:
    device, twin = start_devices(tmp_path, [table_of(0, 1, 2)] * 2)
    device.train(60)
    twin.train(40)
    twin.train(20)
    assert device.evaluate() == pytest.approx({"accuracy": 0.92, "loss": 0.25}, abs=0.05)
    for name, value in device.get_weights().items():
        assert value.dtype == np.float32
        np.testing.assert_array_equal(value, twin.get_weights()[name])


def test_set_weights_copies_its_input(tmp_path: Path) -> None:
    (device,) = start_devices(tmp_path, [table_of(0, physical=False)])
    given = {name: np.ones_like(value) for name, value in device.get_weights().items()}
    device.set_weights(given)
    device.train(1)
    assert all((value == 1).all() for value in given.values())


def test_readings_differ_by_device_and_are_the_same_each_time() -> None:
    assert readings(1) == readings(1) != readings(2)


@pytest.mark.integration
@pytest.mark.parametrize("physical", [False, True])
def test_a_swarm_learns_in_any_units_and_column_order(tmp_path: Path, physical: bool) -> None:
    paths = [write_table(tmp_path / f"{device}.csv", table_of(device, physical=physical)) for device in range(3)]
    order = [1, 0, 3, 2, 6, 5, 4]
    header = ",".join(np.array(CSV_HEADER.split(","))[order])
    write_table(paths[1], table_of(1, physical=physical)[:, order], header)
    assert simulate_accuracy(paths, table_of(*range(30, 36), physical=physical)) == pytest.approx(0.93, abs=0.015)


def test_a_difference_between_machines_is_not_scaled_away(tmp_path: Path) -> None:
    """Each machine is always in one state, so each device's own scaling would make all of them look alike."""
    rows = table_of(0, 1, 2)
    paths = [write_table(tmp_path / f"{state}.csv", rows[rows[:, -1] == state]) for state in range(3)]
    assert simulate_accuracy(paths) > 0.9


def test_a_device_in_other_units_sits_out_and_names_the_sensor(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (device,) = start_devices(tmp_path, [table_of(1) * [1, 1, 1000, 1, 1, 1, 1]])
    device.set_weights(learner.initial_model(table_of(0)))
    assert (device.weight, device.weight) == (0, 0)
    (message,) = caplog.messages
    assert "299 before it, because current is outside" in message


def test_a_failed_measurement_is_named_once_and_leaves_the_model_as_it_would_be(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    scores = []
    for bad_lines in ([], ["60.1,65535,12.1,4.9,1460,75.4,0"]):
        devices = start_devices(tmp_path, map(table_of, range(3)))
        model = train_round(devices, devices[0].get_weights())
        append(tmp_path / "1.csv", *bad_lines)
        for _ in range(5):
            model = train_round(devices, model)
        scores.append(accuracy(model))
    assert scores[0] == scores[1] > 0.91
    (message,) = caplog.messages
    assert f"line 302 of {tmp_path / '1.csv'}, because vibration is outside" in message


@pytest.mark.integration
@pytest.mark.parametrize("in_range", [False, True])
def test_none_of_sixty_bad_readings_costs_three_points(tmp_path: Path, in_range: bool) -> None:
    """With `in_range`, the values are wrong but pass the reader, so that only the limit on each step protects the model."""
    tables = [table_of(device)[:100] for device in range(3)]
    genesis = learner.initial_model(np.concatenate(tables))

    def train(bad_line: str = "", at_device: int = 0, in_round: int = -1) -> Table:
        devices = start_devices(tmp_path, tables)
        model: Model = genesis
        scores = []
        for round_ in range(8):
            if round_ == in_round:
                append(tmp_path / f"{at_device}.csv", bad_line)
            model = train_round(devices, model)
            scores.append(accuracy(model))
        return np.array(scores)

    clean = train()
    assert clean[-1] > 0.9
    rng = np.random.default_rng(0)
    costs = []
    for _ in range(60):
        row = TEST_ROWS[rng.integers(len(TEST_ROWS))].copy()
        columns = rng.choice(6, size=rng.choice([1, 6]), replace=False)
        if in_range:
            row[columns] = (genesis["center"] + genesis["scale"] * rng.choice([-24, 24], 6))[columns]
        else:
            row[columns] = rng.choice([65535, 32767, -32768, 9999, -999, 4294967295, 1e30, -1e30, 255, 85, 0, -1])
        row[-1] = rng.integers(3)
        damaged = train(",".join(map(str, row)), at_device=int(rng.integers(3)), in_round=int(rng.integers(5)))
        costs.append(np.subtract(clean, damaged).max())
    assert max(costs) <= 0.03


@pytest.mark.integration
def test_a_month_of_drift_is_learned_without_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Each day brings 300 readings and two rounds. In all, each sensor drifts by three times its noise."""
    daily_drift = np.append(PHYSICAL_SCALES, 0) * [1, -1, 1, 1, -1, 1, 0] / 10
    devices = start_devices(tmp_path, map(table_of, range(3)))
    models: list[Model] = [learner.initial_model(table_of(0, 1, 2))]
    scores = []
    for day in range(1, 31):
        for number in range(3):
            rows = table_of(3 * (day + 20) + number) + day * daily_drift
            with (tmp_path / f"{number}.csv").open("a") as file:
                np.savetxt(file, rows, "%.7g", ",")
        models.append(train_round(devices, train_round(devices, models[-1])))
        scores.append(accuracy(models[-1], TEST_ROWS + day * daily_drift))
    assert min(scores) > 0.91
    assert accuracy(models[1], TEST_ROWS + 30 * daily_drift) < 0.75
    assert not caplog.messages


def write_initial_model(monkeypatch: pytest.MonkeyPatch, *arguments: Path) -> Model:
    monkeypatch.syspath_prepend(Path(learner.__file__).parent)
    monkeypatch.setattr(sys, "argv", ["learner.py", *map(str, arguments)])
    runpy.run_path(learner.__file__, run_name="__main__")
    return load_file(arguments[0])


def test_the_scaling_ignores_failed_measurements_and_suits_a_constant_sensor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = np.random.default_rng(0).normal((*PHYSICAL_CENTERS, 0), (*PHYSICAL_SCALES[:-1], 0, 0), (1000, 7))
    rows[:5, :-1] = 65535
    samples = [write_table(tmp_path / f"{half}.csv", rows[half::2]) for half in range(2)]
    model = write_initial_model(monkeypatch, tmp_path / "genesis.safetensors", *samples)
    np.testing.assert_allclose(model["center"], PHYSICAL_CENTERS, rtol=0.05)
    np.testing.assert_allclose(model["scale"], (*PHYSICAL_SCALES[:-1], 7.5), rtol=0.15)


def test_no_initial_model_is_made_from_a_small_sample_or_written_over_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sample = write_table(tmp_path / "sample.csv", table_of(0)[:99])
    with pytest.raises(SystemExit, match="at least 100"):
        write_initial_model(monkeypatch, tmp_path / "genesis.safetensors", sample)
    with pytest.raises(SystemExit, match="usage"):
        write_initial_model(monkeypatch, sample)
    assert [*tmp_path.iterdir()] == [sample]


def test_a_model_of_release_0_3_is_refused_or_trained_as_it_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model: Model = {"bias": np.zeros(3, np.float32), "weight": np.zeros((6, 3), np.float32)}
    save_file(dict(model), tmp_path / "genesis.safetensors")
    schema = read_schema(tmp_path / "genesis.safetensors")
    tables = [table_of(device, physical=False) for device in range(3)]
    with pytest.raises(SchemaMismatch, match="center"):
        require_weights_match_schema(schema, start_devices(tmp_path, tables)[0].get_weights())

    monkeypatch.setenv("UNSCALED_MODEL", "yes")
    devices = start_devices(tmp_path, tables)
    require_weights_match_schema(schema, devices[0].get_weights())
    append(tmp_path / "0.csv", "0.5,65535,0.1,-0.3,1.2,0.4,0")
    for _ in range(10):
        model = train_round(devices, model)
    rows = table_of(*range(30, 36), physical=False)
    released_prediction = (rows[:, :-1] @ model["weight"] + model["bias"]).argmax(axis=1)
    assert (released_prediction == rows[:, -1]).mean() == accuracy(model, rows) > 0.91


def test_a_node_with_a_few_readings_sits_out_unless_it_consents(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths = [write_table(tmp_path / f"{rows}.csv", table_of(0)[:rows]) for rows in (300, 9)]

    def sat_out() -> Mapping[str, str]:
        return (
            simulate(lambda member: MachineState(paths[member]), members=["press", "lathe"], rounds=1).rounds[0].sat_out
        )

    assert [*sat_out()] == ["lathe"]
    assert "SEND_SMALL_GROUPS=yes" in sat_out()["lathe"]
    monkeypatch.setenv("SEND_SMALL_GROUPS", "yes")
    assert not sat_out()


@pytest.mark.parametrize("rows", [1, 9, 30, 300])
def test_the_scaling_holds_no_reading(rows: int) -> None:
    sample = np.random.default_rng(0).normal(size=(rows, 7))
    model = learner.initial_model(sample)
    for offset in (-2, 0, 2):
        assert np.abs(sample[:, :-1] - model["center"] - offset * model["scale"]).min() > 1e-6
