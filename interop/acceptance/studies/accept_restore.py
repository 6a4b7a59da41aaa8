"""A site is restored from the backup that the manual describes, and catches up with the consortium."""

import shutil

from interop.support.study_sites import Consortium
from swarmp2p.common.home import Home

BACKUP = (
    "me/key swarm.toml swarm.names.toml parties.toml program me/programs first_model.safetensors me/purpose* me/node.json "
    "me/accepted.json me/invitation.json me/tickets REVIEW*.md reviews me/reviews.json data best_model.safetensors "
    "me/record me/sites site.toml datasets me/studies studies"
)


def back_up(folder, backup):
    (backup / "me").mkdir(parents=True, mode=0o700)
    for path in (path for pattern in BACKUP.split() for path in folder.glob(pattern)):
        target = backup / path.relative_to(folder)
        if path.is_dir():
            shutil.copytree(path, target, symlinks=True)
        else:
            shutil.copy2(path, target)


def best_model(site, study):
    return (site.study_dir(study) / "runs" / "main" / "best_model.safetensors").read_bytes()


def test_a_restored_site_gets_the_missed_results_and_trains_again(stack, tmp_path):
    consortium = Consortium(stack, tmp_path, ["north", "south"], namespaces=True)
    north, south = sites = consortium.sites
    consortium.found_and_serve()

    def run_study(name):
        consortium.propose(north, name, rounds=1)
        consortium.approve(name, [south])
        assert [run.status for run in consortium.wait_for_results(name, sites).runs] == ["finished"]

    run_study("before")
    back_up(south.folder, tmp_path / "backup")
    run_study("after")
    south.kill_service()
    shutil.rmtree(south.folder)
    (tmp_path / "backup").rename(south.folder)
    del south._store

    # The service also starts while another process holds the home directory, and says what it is waiting for.
    with Home.open(south.folder / "me", create=False):
        south.serve().until("Another process, such as `swarmp2p run`")
    consortium.wait_for_results("after", sites)
    run_study("restored")
    for study in ("before", "after", "restored"):
        assert best_model(south, study) == best_model(north, study)
        assert "1/1" in south("report", study)
