"""The parts of a site's folder that a study's training script must not read."""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from swarmp2p.common.file_names import BEST_MODEL_FILE, PEER_HOME_DIR, STUDIES_DIR
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import BASELINE_MODEL_FILE, DATA_DIR, RESULTS_DIR, SIMULATED_RESULTS_DIR, ProjectDir
from swarmp2p.programs.study_run import DATASETS_DIR, find_study_site

_FIRST_SWARM_OUTPUTS = (RESULTS_DIR, SIMULATED_RESULTS_DIR, BEST_MODEL_FILE, BASELINE_MODEL_FILE)


@dataclass(frozen=True, slots=True)
class StudyIsolation:
    """The real paths that separate a study's training script from the rest of its site.

    Attributes:
        site: The site's folder.
        dataset: The study's dataset, which is visible even if it lies inside a hidden directory.
        hidden: The site's home directory, its studies, its other datasets and the results of its first swarm.
    """

    site: Path
    dataset: str
    hidden: frozenset[str]

    @classmethod
    def find(cls, folder: ProjectDir) -> Self | None:
        """Return the isolation of a study's working directory or run, or None for any other project directory.

        Raises:
            ConfigError: If the `data` link does not lead to a directory that can be a dataset.
        """
        site, data = find_study_site(folder.path), folder / DATA_DIR
        if site is None:
            return None
        private = {os.path.realpath(site / name) for name in (PEER_HOME_DIR, STUDIES_DIR, *_FIRST_SWARM_OUTPUTS)}
        private |= {os.path.realpath(path) for path in (site / STUDIES_DIR).glob("*") if path.is_symlink()}
        dataset, all_datasets = os.path.realpath(data), os.path.realpath(site / DATASETS_DIR)
        is_private = dataset == all_datasets or any(map(Path(dataset).is_relative_to, private))
        if data.is_symlink() and (is_private or not data.is_dir()):
            raise ConfigError(
                f"{data} links to {dataset}, which is missing or is not a permitted dataset directory.",
                f"Restore the dataset, or point the link to a directory in {site / DATASETS_DIR}.",
            )
        datasets = {all_datasets, *map(os.path.realpath, (site / DATA_DIR, *(site / DATASETS_DIR).glob("*")))}
        return cls(site, dataset, frozenset((private | datasets) - {dataset}))

    def hides(self, path: str) -> bool:
        """Return whether the real path `path` is hidden. The innermost dataset or hidden directory around it decides."""
        while path and path != self.dataset and path not in self.hidden:
            path = path.rpartition("/")[0]
        return path in self.hidden
