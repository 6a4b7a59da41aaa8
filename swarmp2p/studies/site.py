"""A site's folder: its identity, its local settings and approvals, and the paths of its studies."""

import itertools
import re
import shutil
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Self

from pydantic import Field, PositiveFloat, ValidationError, field_validator

from swarmp2p.common.file_names import MANIFEST_FILE, PEER_HOME_DIR, STUDIES_DIR
from swarmp2p.common.files import read_text, read_toml, write_atomically
from swarmp2p.common.home import key_of
from swarmp2p.common.identity import Key
from swarmp2p.common.locks import locked
from swarmp2p.common.member_names import names_file, read_names
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.control.terms.founder_agreement import require_all_founders_signed
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import NO_ADDRESS
from swarmp2p.programs.project_dir import COMPLIANCE_REVIEW_ARCHIVE_DIR, DATA_DIR
from swarmp2p.programs.statistics_program import MIN_SITES_FOR_SECURE_AGGREGATION
from swarmp2p.programs.study_run import DATASETS_DIR
from swarmp2p.project.program_versions import TrainingScriptStore
from swarmp2p.project.reviews.approval import REVIEW_HISTORY_FILE
from swarmp2p.studies.documents import Roster, SiteId, StrictModel, describe_validation_error, site_id

SITE_SETTINGS_FILE, RUNS_DIR = "site.toml", "runs"
DEFAULT_DATASET = "default"
"""The name under which studies refer to the folder's `data/` directory."""


def parse_metrics_address(address: str | int) -> tuple[str, int]:
    """Parse `HOST:PORT`, or a bare port on the loopback interface. Raise `ValueError` if it is neither."""
    match = re.fullmatch(
        r"(?:(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9_-]{1,63}(?:\.[A-Za-z0-9_-]{1,63})*)):)?([0-9]{1,5})", str(address)
    )
    if match is None or not 1 <= int(match[3]) <= 65535:
        raise ValueError(f"{address!r} is not a port or HOST:PORT, such as 9100 or 0.0.0.0:9100")
    return match[1] or match[2] or "127.0.0.1", int(match[3])


class StatisticsPolicy(StrictModel):
    """The `[statistics]` table of `site.toml`, which lets the service approve cohort tables without a person."""

    datasets: tuple[str, ...] = Field(min_length=1)
    proposers: tuple[str, ...] = Field(min_length=1)
    """The names or key addresses of the sites whose proposals the policy covers."""
    sites: tuple[str, ...] = Field(min_length=MIN_SITES_FOR_SECURE_AGGREGATION)
    """The names or key addresses of the only set of sites over which totals are computed, including this site."""
    dictionary: str = Field(pattern=r"^[0-9a-f]{64}$")
    """The SHA-256 digest of the approved `data.toml`."""
    monthly_limit: int = Field(ge=1)
    """The number of studies that the service approves in any 30 days."""


class SiteSettings(StrictModel):
    """The contents of `site.toml`. The addresses default to those that `swarmp2p open` or `swarmp2p accept` stored."""

    listen: tuple[str, ...] | None = None
    announce: tuple[str, ...] | None = None
    slots: int = Field(default=1, ge=1, le=64)
    """The number of runs in which this site trains at the same time."""
    blocked: tuple[str, ...] = ()
    """The names of the sites whose new proposals are refused."""
    extra_quota_mb: int = Field(default=0, ge=0)
    """The space that each author's documents may take beyond the standard quota."""
    evmd: str | None = None
    """A key without effect, which stored files have."""
    first_swarm: bool = True
    """Whether the service runs the first swarm's node."""
    first_swarm_linger: float = Field(default=600, ge=0)
    """Seconds for which that node keeps running, to host the chain or to wait for it, once the swarm has stopped."""
    metrics: str | None = None
    """The port or `HOST:PORT` on which the service serves Prometheus metrics."""
    statistics: StatisticsPolicy | None = None
    max_epsilon: dict[str, PositiveFloat] = Field(default_factory=dict)
    """The privacy budget of each dataset, by the dataset's name."""

    @field_validator("metrics", mode="before")
    @classmethod
    def _check_metrics_address(cls, value: object) -> str:
        parse_metrics_address(str(value))
        return str(value)


@dataclass(frozen=True, slots=True)
class LocalApproval:
    """The choices with which this site's operator approved a study. They never leave the site.

    Attributes:
        code: The code of the approved review.
        dataset: The resolved path of the dataset's directory.
        ledger: The name of the privacy ledger that the study's runs charge.
        sandboxed: Whether the training script runs in the sandbox.
    """

    code: str
    dataset: str
    ledger: str
    sandboxed: bool


@dataclass(frozen=True, slots=True)
class Site:
    """The folder of one site of a consortium, which is the project directory of the consortium's first swarm."""

    path: Path
    key: Key
    first_swarm: Manifest
    consortium: str
    """The consortium's ID, which is the digest of the first swarm's manifest."""

    @classmethod
    def find(cls, path: Path) -> Path | None:
        """Return the site folder that is `path` or contains it under `studies/`, or None if there is none."""
        path = path.absolute()
        above_studies = [parent.parent for parent in (path, *path.parents) if parent.name == STUDIES_DIR]
        return next((folder for folder in (*above_studies, path) if (folder / MANIFEST_FILE).is_file()), None)

    @classmethod
    def open(cls, path: Path) -> Self:
        """Read the identity of the site whose folder is or contains `path`. Nothing is locked.

        Raises:
            ConfigError: If `path` is not in a site's folder, or its key cannot be read.
        """
        folder = cls.find(path)
        if folder is None:
            raise ConfigError(
                f"{path.absolute()} is not the folder of a consortium site, because it has no {MANIFEST_FILE}.",
                "Change to the folder in which you ran `swarmp2p open`, or to the one that `swarmp2p accept` created.",
            )
        manifest = parse_manifest(read_text(folder / MANIFEST_FILE), str(folder / MANIFEST_FILE))
        require_all_founders_signed(manifest, str(folder / MANIFEST_FILE))
        return cls(folder.resolve(), key_of(folder / PEER_HOME_DIR), manifest, manifest.digest.hex())

    @property
    def id(self) -> SiteId:
        """The address of the site key."""
        return site_id(self.key.address)

    @property
    def has_first_swarm(self) -> bool:
        """False if `first_swarm` only identifies the consortium, and was never deployed."""
        return self.first_swarm.contract != NO_ADDRESS

    @property
    def home(self) -> Path:
        """The private directory that holds the site key."""
        return self.path / PEER_HOME_DIR

    @property
    def state_dir(self) -> Path:
        """The private directory that holds the documents and approvals."""
        return self.home / STUDIES_DIR

    @property
    def first_roster(self) -> Roster:
        """Roster 0, which every site derives from the founders of the first swarm."""
        sites = dict.fromkeys(map(site_id, self.first_swarm.founders), "")
        return Roster(number=0, previous=self.consortium, sites=sites, expires=0)

    def local_names(self) -> dict[SiteId, str]:
        """Return the names that this site has stored for the members of the first swarm."""
        return {site_id(address): name for address, name in read_names(names_file(self.path / MANIFEST_FILE)).items()}

    def settings(self) -> SiteSettings:
        """Read `site.toml`, which is optional. Raise `ConfigError` if it is invalid."""
        path = self.path / SITE_SETTINGS_FILE
        try:
            return SiteSettings.model_validate(read_toml(path, "a site.toml", "") if path.exists() else {})
        except ValidationError as error:
            raise ConfigError(
                f"{path} is invalid: {describe_validation_error(error)}.",
                f"The valid keys are {', '.join(SiteSettings.model_fields)}. See docs/reference/studies.md.",
            ) from None

    def first_program(self) -> TrainingScriptBundle | None:
        """Return the training script that this site runs in the first swarm, or None if it has none."""
        programs = TrainingScriptStore(self.home)
        return None if self.first_swarm.program is None else programs.get(programs.active_digest(self.first_swarm))

    def dataset_path(self, name: str) -> Path:
        """Return the directory of a local dataset, which need not exist."""
        return self.path / DATA_DIR if name == DEFAULT_DATASET else self.path / DATASETS_DIR / name

    # One study's private files

    def study_state_dir(self, study: str) -> Path:
        """Return the private directory of the study with the ID `study`."""
        return self.state_dir / study

    def program_file(self, study: str) -> Path:
        """Return the path of a study's serialized training script."""
        return self.study_state_dir(study) / "program.cbor"

    def save_program(self, study: str, program: TrainingScriptBundle) -> None:
        """Store a study's training script, from which all of its runs are built."""
        self.study_state_dir(study).mkdir(parents=True, exist_ok=True, mode=0o700)
        write_atomically(self.program_file(study), program.to_bytes())

    def load_program(self, study: str, digest: str) -> TrainingScriptBundle:
        """Load a study's training script and verify that it has the proposed `digest`."""
        return TrainingScriptBundle.from_bytes(self.program_file(study).read_bytes(), bytes.fromhex(digest))

    def approval_file(self, study: str) -> Path:
        """Return the path of the operator's approval, without which nothing is sent for a study."""
        return self.study_state_dir(study) / "approval.json"

    def approvals(self) -> dict[str, LocalApproval]:
        """Return all approvals that the operator has ever given, by the study's ID."""
        paths = sorted(self.state_dir.glob("*/approval*.json"))
        return {path.parent.name: LocalApproval(**read_saved_command_state(path)) for path in paths}

    def suspend_approval(self, study: str) -> None:
        """Make a study need another review. This works on a full disk."""
        if (path := self.approval_file(study)).exists():
            path.replace(path.with_stem("approval-suspended"))

    def approval(self, study: str) -> LocalApproval | None:
        """Return the operator's approval of a study, or None if there is none."""
        state = read_saved_command_state(self.approval_file(study))
        return LocalApproval(**state) if state else None

    def save_approval(self, study: str, approval: LocalApproval) -> None:
        """Store the operator's approval. Do this before the approval is signed."""
        save_command_state(self.approval_file(study), asdict(approval))

    def study_dir(self, study: str, name: str, replaced: Iterable[str] = ()) -> Path:
        """Return a study's visible directory, choosing it on first use.

        It has a suffix if `name` is taken, unless by one of the `replaced` proposals.
        """
        note = self.study_state_dir(study) / "directory.json"
        if not note.exists():
            (self.path / STUDIES_DIR).mkdir(exist_ok=True)
            with locked(self.path / STUDIES_DIR):  # The service and a command may both get here.
                if not note.exists():
                    inherited = any(self._pass_on_name(earlier, study, name) for earlier in replaced)
                    name = name if inherited else self.unused_study_name(study, name)
                    self.set_study_dir(study, name)
                    (self.path / STUDIES_DIR / name).mkdir(exist_ok=True)
        directory: Path = self.path / STUDIES_DIR / read_saved_command_state(note)["name"]
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    def _pass_on_name(self, earlier: str, study: str, name: str) -> bool:
        """Move a proposal's directory aside if it has `name`. Its reviews stay, so that the next one counts as changed."""
        if read_saved_command_state(self.study_state_dir(earlier) / "directory.json").get("name") != name:
            return False
        directory = self.path / STUDIES_DIR / name
        moved = directory.with_name(self.unused_study_name(earlier, name))
        history = read_saved_command_state(self.study_state_dir(earlier) / REVIEW_HISTORY_FILE)
        seen = {subject: record | {"approved": None} for subject, record in history.items()}
        save_command_state(self.study_state_dir(study) / REVIEW_HISTORY_FILE, seen)
        if directory.exists():
            directory.rename(moved)
        self.set_study_dir(earlier, moved.name)
        if (moved / COMPLIANCE_REVIEW_ARCHIVE_DIR).exists():
            shutil.copytree(moved / COMPLIANCE_REVIEW_ARCHIVE_DIR, directory / COMPLIANCE_REVIEW_ARCHIVE_DIR)
        return True

    def unused_study_name(self, study: str, name: str) -> str:
        """Return `name`, with a suffix if a directory or another study has it."""
        taken = {read_saved_command_state(note)["name"].casefold() for note in self.state_dir.glob("*/directory.json")}
        suffixed = f"{name}-{study[:8]}"
        names = itertools.chain([name, suffixed], (f"{suffixed}-{number}" for number in itertools.count(2)))
        return next(
            item for item in names if item.casefold() not in taken and not (self.path / STUDIES_DIR / item).exists()
        )

    def set_study_dir(self, study: str, name: str) -> None:
        """Record that the directory `studies/NAME` belongs to a study."""
        save_command_state(self.study_state_dir(study) / "directory.json", {"name": name})
