import pytest

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import read_site_settings
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from swarmp2p.sandbox.site_settings import read_local_sandbox_settings, validate_site_settings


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
    with pytest.raises(ConfigError, match="`ranks`"):
        _ = make_runner(tmp_path, f"ranks = {value}").rank_count


@pytest.mark.parametrize(("option", "expected"), [(None, ("srun", "-J", "my job")), ((), ()), (("env",), ("env",))])
def test_the_launcher_comes_from_the_option_and_then_from_the_site_settings(tmp_path, option, expected):
    assert make_runner(tmp_path, "launcher = \"srun -J 'my job'\"", launcher=option).launcher_command == expected


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ('launcher = ["srun"]', "`launcher`"),
        ('launcher = "srun \'"', "no closing quotation"),
        ('launcher = "sbatch --wait"', "Use srun"),
        ('sandboxEngine = "docker"', "`sandboxEngine`"),
    ],
)
def test_invalid_cluster_settings_are_refused(tmp_path, settings, error):
    with pytest.raises(ConfigError, match=error):
        _ = make_runner(tmp_path, settings).launcher_command


@pytest.mark.parametrize(
    ("settings", "suggestion"),
    [
        ('launchr = "srun"', "launcher"),
        ('privacy_leger = "ward-3"', "privacy_ledger"),
        ("rank = 4", "ranks"),
        ('sandboxlimits.memory = "1 GiB"', "sandbox_limits"),
        ('sandbox_limits.filesize = "1 GiB"', "file_size"),
        ("chol.factr = 2", "factor"),
        ("minCount = 20\nmin_count = 5", "min_count"),
    ],
)
def test_a_misspelled_or_repeated_setting_is_refused_before_a_script_starts(tmp_path, settings, suggestion):
    with pytest.raises(ConfigError) as caught:
        make_runner(tmp_path, settings, sandboxed=False).starter(None, tmp_path, None)
    assert suggestion in caught.value.hint


@pytest.mark.parametrize(
    "settings",
    [
        'privacyLedger = "ward-3"\nminCount = 20\nsandboxLimits.fileSize = "1 GiB"\na.words = { x = 1 }',
        'privacy_ledger = "ward-3"\nmin_count = 20\nsandbox_limits.file_size = "1 GiB"\na.value_map = { x = 1 }',
    ],
)
def test_both_spellings_take_effect(tmp_path, settings):
    runner = make_runner(tmp_path, settings)
    site = read_site_settings(tmp_path / "data/own.toml", None)
    assert (runner.ledger_name, site.min_count, site.columns["a"].words) == ("ward-3", 20, {"x": "1"})
    assert read_local_sandbox_settings(runner.folder).limits == {"fileSize": "1 GiB"}


def test_a_ledger_beside_a_linked_table_is_reported_as_ineffective(tmp_path, caplog):
    (tmp_path / "data").mkdir()
    (tmp_path / "t.csv").touch()
    (tmp_path / "own.toml").write_text('privacy_ledger = "ward-3"')
    ProjectDir(tmp_path).link_data(tmp_path / "t.csv")
    validate_site_settings(ProjectDir(tmp_path))
    assert "`privacy_ledger` has no effect" in caplog.text


def test_the_founders_files_cannot_choose_the_launcher(tmp_path):
    runner = make_runner(tmp_path, 'launcher = "env"')
    (tmp_path / "program").mkdir()
    (tmp_path / "data/own.toml").symlink_to((tmp_path / "data/own.toml").rename(tmp_path / "program/settings.toml"))
    with pytest.raises(ConfigError, match="symbolic link into program/"):
        _ = runner.launcher_command
