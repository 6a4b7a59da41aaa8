"""Which swarm and which home a command uses if MANIFEST is omitted."""

import shutil

import click
import pytest

from swarmp2p.cli import options
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.hosting.experiments import select_experiment
from swarmp2p.peer.hosting.home_description import remember_manifest
from tests.cli.released_homes import extract, run  # noqa: F401 (a fixture)


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("homes")
    for name, folder in (("apps", "app"), ("fleets_with_orders", "fleet"), ("unfinished_table_projects", "project")):
        extract(name, root / folder)
    (root / "empty").mkdir()
    shutil.copytree(root / "fleet/press/home", root / "moved")
    shutil.copytree(root / "app/south/state/record", root / "manual/record")
    remember_manifest(root / "manual", root / "app/south/state/swarm.toml")
    return root


@pytest.fixture
def select(root, monkeypatch):
    """A function that returns the manifest and the home which a command line selects, relative to `root`."""

    def select(cwd, line):
        name, *arguments = line.replace("ROOT", str(root)).split()

        @click.command(name)
        @options.manifest_argument
        @click.argument("word", required=False)
        @options.peer_home_option
        @click.option("--ticket")
        def command(manifest, home, **_):
            return " ".join(str(path.resolve()).removeprefix(f"{root.resolve()}/") for path in (manifest, home))

        monkeypatch.chdir(root / cwd)
        return command.main(arguments, standalone_mode=False)

    return select


@pytest.mark.parametrize("cwd", ["empty", "fleet/lathe"])
@pytest.mark.parametrize("word", ["", "+2"])
@pytest.mark.parametrize(
    ("home", "expected"),
    [
        ("app/north/state", "app/north/state/swarm.toml app/north/state"),
        ("app/south/state", "app/south/state/swarm.toml app/south/state"),
        ("project/partner/heart/me", "project/partner/heart/swarm.toml project/partner/heart/me"),
        ("project/partner/heart", "project/partner/heart/swarm.toml project/partner/heart/me"),
    ],
)
def test_a_prepared_home_selects_its_swarm_even_in_the_directory_of_another(select, cwd, word, home, expected):
    assert select(cwd, f"status {word} --home ROOT/{home}") == expected


def test_a_manifest_outside_the_home_is_found(select):
    assert select("empty", "status --home ../fleet/press/home").startswith("fleet/press/swarm.toml")
    assert select("empty", "status --home ../fleet/founder/.swarmp2p").startswith("fleet/founder/swarm.toml")
    assert select("empty", "status --home ../manual").startswith("app/south/state/swarm.toml")


@pytest.mark.parametrize(
    "line",
    [
        "status swarm.toml --home ROOT/app/south/state",
        "status --home ROOT/fleet/press/home",
        "status --home ROOT/empty",
        "fund --home ROOT/app/south/state",
        "join --home ROOT/new",
        "run --ticket file --home ROOT/new",
    ],
)
def test_the_current_directory_decides_if_the_home_cannot(select, line, capsys):
    assert select("fleet/lathe", line).startswith("fleet/lathe/swarm.toml")
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(("home", "cwd"), [("manual", "fleet/lathe"), ("moved", "app/east/state")])
def test_the_current_directory_wins_with_a_warning_over_an_unprepared_or_moved_home(select, home, cwd, capsys):
    assert select(cwd, f"status --home ROOT/{home}").startswith(f"{cwd}/swarm.toml")
    assert "has only taken part in another one" in capsys.readouterr().err


def test_the_variable_selects_a_swarm_only_outside_a_swarms_directory(select, root, monkeypatch):
    monkeypatch.setenv("SWARMP2P_HOME", str(root / "app/south/state"))
    assert select("empty", "status").startswith("app/south/state/swarm.toml")
    assert select("fleet/lathe", "status").startswith("fleet/lathe/swarm.toml")
    assert select("project/partner/heart", "status") == "project/partner/heart/swarm.toml project/partner/heart/me"


def test_the_default_home_selects_no_swarm(select, root, monkeypatch):
    monkeypatch.delenv("SWARMP2P_HOME", raising=False)
    monkeypatch.setenv("HOME", str(root / "fleet/founder"))
    with pytest.raises(ConfigError, match="Could not find the swarm manifest"):
        select("empty", "status")


def test_a_home_without_a_known_manifest_is_named(select):
    with pytest.raises(ConfigError, match=r"manifest of the home directory \.\./moved"):
        select("empty", "status --home ../moved")


def test_a_home_between_two_experiments_says_so(select, root):
    home = shutil.copytree(root / "app/south/state", root / "switching")
    select_experiment(home, home / "swarm.toml", "wider")
    with pytest.raises(ConfigError, match="Try again once its peer has started that experiment"):
        select("empty", "status --home ../switching")


def test_leave_still_needs_the_manifest(select):
    with pytest.raises(click.MissingParameter):
        select("empty", "leave --home ../app/south/state")


@pytest.mark.parametrize("cwd", ["empty", "app/south/state"])
@pytest.mark.parametrize(
    "command",
    [
        *("status", "check", "dashboard", "rounds", "report", "audit", "sites", "export", "health", "observe"),
        *(
            "run learner:Learner",
            "vote list",
            "vote stop",
            "vote reopen +2",
            "vote sign ID",
            "vote send ID",
            "vote program",
        ),
    ],
)
def test_a_mistyped_home_is_named_and_not_created(root, run, cwd, command):  # noqa: F811
    for home in (root / "typo", root / "app"):
        done = run(*command.split(), "--home", home, cwd=root / cwd)
        assert (done.code, done.out) == (1, "")
        assert str(home) in done.err
    assert not (root / "typo").exists()
