"""The expansion of `study.toml` into runs, and the settings of a run's folder."""

import socket
import tomllib

import pytest
import trio

from swarmp2p import ConfigError, run_config
from swarmp2p.common.invalid_hostnames import InvalidHostnameResolver
from swarmp2p.programs.study_parameters import expand_parameters
from swarmp2p.programs.study_run import StudyRunSettings


@pytest.mark.parametrize(
    ("text", "runs"),
    [
        ('dataset = "cardio"', [{}]),
        ("[grid]\nb = [1, 2]\na = ['x', [true]]", [{"b": b, "a": a} for b in (1, 2) for a in ("x", [True])]),
        ("[[runs]]\nlr = 0.1\n[[runs]]", [{"lr": 0.1}, {}]),
    ],
)
def test_runs_are_expanded_in_order(text, runs):
    assert expand_parameters(tomllib.loads(text)) == runs


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("[grid]\n[[runs]]", "has both"),
        ("grid = 1", "not a table"),
        ("runs = []", "one or more tables"),
        ("grid.lr = 0.1", "one or more values"),
        ("grid.lr = []", "one or more values"),
        ("grid.lr = [nan]", "unsupported value"),
        ("runs = [{ day = 2026-01-01 }]", "unsupported value"),
        ("runs = [{ layers = [[1]] }]", "unsupported value"),
        pytest.param("[[runs]]\n" * 201, "201 runs", id="long list"),
        pytest.param("".join(f"grid.p{n} = [1, 2]\n" for n in range(99)), "at most 200", id="huge grid"),
        pytest.param(f"grid.text = ['{'x' * 40_000}']", "larger than", id="huge value"),
    ],
)
def test_invalid_parameters_are_explained(text, problem):
    with pytest.raises(ConfigError, match=problem):
        expand_parameters(tomllib.loads(text))


def test_there_are_no_parameters_outside_a_study():
    assert run_config() == {}


def test_the_settings_of_a_run_are_stored_in_its_folder(tmp_path):
    assert StudyRunSettings.load(tmp_path) is None
    settings = StudyRunSettings("/site", {"version": 2}, "ward", 3)
    settings.save(tmp_path)
    assert StudyRunSettings.load(tmp_path) == settings
    (tmp_path / "me/study_run.json").write_text('{"version": 1}')
    with pytest.raises(ConfigError, match="corrupted"):
        StudyRunSettings.load(tmp_path)


async def test_invalid_names_fail_without_a_dns_query(monkeypatch):
    queried = []

    def look_up(host, port, family, kind, protocol, flags):
        if flags & socket.AI_NUMERICHOST:
            raise socket.gaierror(socket.EAI_NONAME, "not numeric")
        queried.append(host)
        return []

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    trio.socket.set_custom_hostname_resolver(InvalidHostnameResolver())
    with pytest.raises(socket.gaierror):
        await trio.socket.getaddrinfo("site.run.INVALID.", 1)
    await trio.socket.getaddrinfo("localhost", 1)
    assert queried == [b"localhost"]
