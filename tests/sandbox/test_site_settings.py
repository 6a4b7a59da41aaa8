import pytest

from swarmp2p.common.project_dir import ProjectDir
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import read_site_settings
from swarmp2p.sandbox.dry_run import TrainingScriptRunner


def make_runner(folder, settings, **options):
    (folder / "data").mkdir()
    (folder / "data/own.toml").write_text(settings)
    return TrainingScriptRunner(ProjectDir(folder), folder / "me", **options)


@pytest.mark.parametrize(
    ("settings", "option", "expected"),
    [("", None, 1), ("ranks = 4", None, 4), ("ranks = 4", 1, 1), ('ranks.column = "Ranks"', None, 1)],
)
def test_ranks_come_from_the_option_and_then_from_the_site_settings(tmp_path, settings, option, expected):
    assert make_runner(tmp_path, settings, ranks=option).rank_count == expected


def test_the_table_reader_accepts_the_ranks_setting(tmp_path):
    make_runner(tmp_path, "ranks = 2")
    assert not read_site_settings(tmp_path / "data/own.toml", None).columns


@pytest.mark.parametrize("value", ["0", "true", '"2"', "1.5"])
def test_an_invalid_number_of_ranks_is_refused(tmp_path, value):
    with pytest.raises(ConfigError, match="Invalid value for ranks"):
        _ = make_runner(tmp_path, f"ranks = {value}").rank_count


@pytest.mark.parametrize(("option", "expected"), [(None, ("srun", "-J", "my job")), ((), ()), (("env",), ("env",))])
def test_the_launcher_comes_from_the_option_and_then_from_the_site_settings(tmp_path, option, expected):
    assert make_runner(tmp_path, "launcher = \"srun -J 'my job'\"", launcher=option).launcher_command == expected


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ('launcher = ["srun"]', "launcher is not a string"),
        ('launcher = "srun \'"', "no closing quotation"),
        ('launcher = "sbatch --wait"', "Use srun"),
        ('sandboxEngine = "docker"', "Invalid value for sandboxEngine"),
    ],
)
def test_invalid_cluster_settings_are_refused(tmp_path, settings, error):
    with pytest.raises(ConfigError, match=error):
        _ = make_runner(tmp_path, settings).launcher_command


@pytest.mark.parametrize(
    ("settings", "suggestion"),
    [
        ('launchr = "srun"', "launcher"),
        ('sandbox_engine = "apptainer"', "sandboxEngine"),
        ("rank = 4", "ranks"),
        ('sandboxlimits.memory = "1 GiB"', "sandboxLimits"),
        ('rank.column = "Rank"\ndecimal = ","\nranks = 1', None),
    ],
)
def test_a_misspelled_setting_is_reported_once(tmp_path, caplog, settings, suggestion):
    runner = make_runner(tmp_path, settings)
    assert (runner.rank_count, runner.launcher_command) == (1, ())
    assert [message.split("Did you mean ")[1] for message in caplog.messages] == [f"{suggestion!r}?"] * bool(suggestion)


def test_the_founders_files_cannot_choose_the_launcher(tmp_path):
    runner = make_runner(tmp_path, 'launcher = "env"')
    (tmp_path / "program").mkdir()
    (tmp_path / "data/own.toml").symlink_to((tmp_path / "data/own.toml").rename(tmp_path / "program/settings.toml"))
    with pytest.raises(ConfigError, match="symbolic link into program/"):
        _ = runner.launcher_command
