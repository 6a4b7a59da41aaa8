"""An unfinished swarm with a recipe that is only read says so, and continues after the one step that it names."""

from contextlib import ExitStack

import numpy as np
import pytest
from safetensors.numpy import load_file

from interop.compatibility.test_released_tables import unpack
from interop.released import app
from interop.released.make_hosted import APP_MEMBERS, start_apps, start_founding_app
from interop.released.make_objects import RELEASED
from interop.released.make_studies import extract_archive
from interop.released.make_table_project import MASKED_ARCHIVES, UNFINISHED_ARCHIVES
from interop.support.cli_runner import Site
from interop.support.namespaces import Namespace, require_tools
from interop.support.study_sites import Consortium
from swarmp2p import load_weights
from swarmp2p.adapters.boosted_model import BoostedModel
from swarmp2p.common.home import key_of
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.ml.boosting.model import VERSION, read_version
from swarmp2p.ml.merge.method_tensors import BUDGET_TENSOR
from tests.long_runs import long_cases


@pytest.mark.needs("sandbox")
@pytest.mark.parametrize(
    ("archive", "version"),
    [
        (UNFINISHED_ARCHIVES / "028d8fb2.tar.xz", 2),
        *long_cases(
            [
                (UNFINISHED_ARCHIVES / "a5528a94.tar.xz", 1),
                (MASKED_ARCHIVES / "97b59142.tar.xz", 3),
                (MASKED_ARCHIVES / "6ea9773b.tar.xz", 3),
            ]
        ),
    ],
    ids=lambda value: getattr(value, "name", value),
)
def test_a_table_project_fits_again_with_its_keys_and_partners(archive, version, tmp_path):
    require_tools()
    unpack(archive, tmp_path)
    folders = sorted(tmp_path.glob("*/heart"))
    earlier_terms = load_manifest(folders[0] / "swarm.toml")
    earlier_model = dict(load_weights(folders[1] / "me", "latest"))
    assert read_version(earlier_model) == version
    with Namespace() as host, ExitStack() as stack:
        founder, *partners = (Site(stack, folder, within=host.within) for folder in folders)
        for site in (founder, partners[0]):
            refusal = " ".join(site("run", code=1).split())
            assert "can be read but no longer trained" in refusal
            assert "swarmp2p open --again" in refusal
        node = founder.start("open", "--again")
        node.until("accept --again")
        for accepting in [site.start("accept", "--again", given="y\n") for site in partners]:
            accepting.ends()
        for run in [site.start("run") for site in partners]:
            run.ends()
        node.until("Saved the best model to")
    assert {*load_manifest(folders[0] / "swarm.toml").founders} == {*earlier_terms.founders}
    assert read_version(load_file(folders[1] / "best_model.safetensors")) == VERSION
    assert BoostedModel.load(folders[1] / "me").failures_ == []
    np.testing.assert_equal(dict(load_weights(folders[1] / "fits/1/me", "latest")), earlier_model)


@pytest.mark.long
def test_apps_with_the_first_version_of_auto_continue_from_their_latest_model(tmp_path):
    extract_archive(RELEASED / "continued_apps/6ea9773b.tar.xz", tmp_path)
    (tmp_path / "continue").touch()
    homes = [tmp_path / name / app.HOME for name in APP_MEMBERS]
    keys = [key_of(home).address for home in homes]
    earlier = dict(load_weights(homes[0], "latest", framework="numpy"))
    with ExitStack() as stack:
        sites = Consortium(stack, tmp_path, APP_MEMBERS, namespaces=True).sites
        refusal = start_founding_app(sites[0], "--auto").ends(1)
        assert "can be read but no longer trained" in refusal
        assert 'start_from="default:latest"' in refusal
        step = ("--experiment", "second", "--start-from", "default:latest", "--rounds", "3")
        for each in start_apps(sites, "--auto", *step):
            each.ends()
    assert [key_of(home).address for home in homes] == keys
    assert BUDGET_TENSOR in load_file(homes[0] / "first_model.safetensors")
    for home in homes:
        assert load_weights(home, "latest", framework="numpy")["rounds"].item() == pytest.approx(
            app.AUTO_ARCHIVED_ROUNDS + 3
        )
    np.testing.assert_equal(dict(load_weights(homes[0], "latest", experiment="default", framework="numpy")), earlier)
