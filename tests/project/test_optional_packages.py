"""A site that trains its own script needs none of the extras."""

import subprocess
import sys

import pytest

SCRIPT = """
import sys
sys.modules.update(dict.fromkeys(["pandas", "scipy", "formulaic", "matplotlib", "jinja2", "sklearn", "torch"]))
import swarmp2p.cli.run_validator, swarmp2p.project.founding.accept, swarmp2p.project.member_background_tasks
import swarmp2p.project.founding.open, swarmp2p.studies.commands, swarmp2p.studies.monitoring.site_page
"""


@pytest.mark.integration
def test_projects_and_studies_import_without_optional_packages():
    subprocess.run([sys.executable, "-c", SCRIPT], check=True)
