"""The settings that mark a project directory as one run of a study, and the site that a study's directory belongs to."""

from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Self

from swarmp2p.common.file_names import MANIFEST_FILE, PEER_HOME_DIR, STUDY_RUN_FILE
from swarmp2p.common.file_names import STUDIES_DIR as STUDIES_DIR
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.core.errors import ConfigError

DATASETS_DIR, STUDY_FILE = "datasets", "study.toml"


@dataclass(frozen=True, slots=True)
class StudyRunSettings:
    """The settings of the run in `SITE/studies/NAME/runs/LABEL/`, which the training script cannot change.

    Attributes:
        site: The absolute path of the site's folder.
        params: The values that `swarmp2p.run_config()` returns in the training script.
        ledger: The name of the privacy ledger to charge. With an empty string, it is chosen as outside a study.
        remaining_runs: The number of runs, including this one, that share what is left of the privacy budget.
        round_log: The absolute path of the run's `RoundLog`. It is empty only in a folder that has not been set up to train.
        rounds_done: The number of rounds that the run's earlier swarms have merged.
        sites: The IDs of the sites for which the swarm's founders act, in the order of the founders.
    """

    site: str
    params: dict[str, Any]
    ledger: str
    remaining_runs: int
    round_log: str = ""
    rounds_done: int = 0
    sites: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        if not Path(self.site).is_absolute() or self.remaining_runs < 1:
            raise ValueError(
                "Invalid settings for a study run: `site` must be an absolute path, and `remaining_runs` must be at least 1"
            )

    def save(self, folder: Path) -> None:
        """Store the settings in the run's project directory `folder`."""
        save_command_state(folder / PEER_HOME_DIR / STUDY_RUN_FILE, asdict(self))

    @classmethod
    def load(cls, folder: Path) -> Self | None:
        """Return the settings of the project directory `folder`, or None if it is not a run of a study.

        Raises:
            ConfigError: If the file is damaged.
        """
        path = folder / PEER_HOME_DIR / STUDY_RUN_FILE
        if not path.exists():
            return None
        try:
            return cls(**read_saved_command_state(path))
        except (TypeError, ValueError):
            raise ConfigError(
                f"The state file {path} is corrupted or was written by a newer release.",
                "Restore it from a backup, or upgrade swarmp2p.",
            ) from None


@dataclass(frozen=True, slots=True)
class RoundLog:
    """This site's own count of a run's rounds across all of its swarms. It is written before each update is sent.

    Attributes:
        last_round: The latest round for which this site has made an update, counted from 1.
        repeats: The number of further updates that it has made for rounds that were interrupted.
        mask_group: The sorted IDs of the sites with which it masked its update for `last_round`, if it did.
        model: The digest of the model from which it trained that update, in hexadecimal.
        abandoned_swarm: The name of the latest swarm that tried to repeat a round without one of those sites.
    """

    last_round: int = 0
    repeats: int = 0
    mask_group: list[str] = field(default_factory=list)
    model: str = ""
    abandoned_swarm: str = ""

    @classmethod
    def load(cls, path: Path) -> Self:
        return cls(**read_saved_command_state(path))

    def save(self, path: Path) -> None:
        save_command_state(path, asdict(self))


def max_repeated_rounds(max_rounds: int) -> int:
    """Return how often a run of `max_rounds` rounds may repeat an interrupted round, in total."""
    return max(10, max_rounds)


def find_study_site(folder: Path) -> Path | None:
    """Return the site's folder if `folder` is a study's working directory or one of its runs, and None otherwise."""
    if (run := StudyRunSettings.load(folder)) is not None:
        return Path(run.site).resolve()
    site = folder.parent.parent
    is_study = (folder / STUDY_FILE).exists() or (site / PEER_HOME_DIR / STUDIES_DIR).is_dir()
    return site if folder.parent.name == STUDIES_DIR and (site / MANIFEST_FILE).is_file() and is_study else None


def has_studies(site: Path) -> bool:
    """Return whether the site in this project folder has a study. Validators use the site's service even without any."""
    return any(path.is_dir() for path in (site / STUDIES_DIR).glob("*"))


def refuse_study_run(folder: Path, action: str) -> None:
    """Raise `ConfigError` if `folder` is a run of a study. `action` completes the sentence "Cannot …"."""
    if (run := StudyRunSettings.load(folder)) is not None:
        raise ConfigError(
            f"Cannot {action} in this folder, because it is a run of a study, an experiment whose sites and "
            f"training script are fixed.",
            f"To review studies or propose a new one, run `swarmp2p study` in {run.site}.",
        )
