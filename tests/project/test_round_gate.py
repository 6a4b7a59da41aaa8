"""The node of a study's run passes each step of its peer to the run's gate."""

from unittest.mock import Mock

import pytest

from swarmp2p.core.errors import LearnerFailed
from swarmp2p.peer.options import PeerOptions
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.study_run import StudyRunSettings
from swarmp2p.project.member_background_tasks import MemberNodeServices
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from tests.project.program_versions_support import MANIFEST, STRANGER


def node_in(folder):
    return MemberNodeServices(TrainingScriptRunner(ProjectDir(folder), folder / "me"), MANIFEST, print, None)


def test_the_peer_options_of_a_study_run_install_the_gate(tmp_path):
    (tmp_path / "me").mkdir()
    sites = [founder.hex() for founder in MANIFEST.founders]
    StudyRunSettings(str(tmp_path), {}, "", 1, round_log=str(tmp_path / "rounds.json"), sites=sites).save(tmp_path)
    node = node_in(tmp_path)
    (extension,) = PeerOptions(**node.peer_options({})).extensions
    view = Mock(merged_rounds=0, members=[Mock(address=founder) for founder in MANIFEST.founders])
    swarm = Mock(terms=MANIFEST, view=view)
    extension.start(swarm)
    (check,) = swarm.check_steps.call_args.args
    check("train")

    view.members.append(Mock(address=STRANGER.address))
    with pytest.raises(LearnerFailed, match="not one of the study's sites"):
        check("train")


def test_a_project_outside_a_study_has_no_gate(tmp_path):
    swarm = Mock(home=tmp_path / "me", relay=None)
    node_in(tmp_path).start(swarm)
    swarm.check_steps.assert_not_called()
