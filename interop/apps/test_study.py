"""A standing consortium runs a second study, whose results remain available without the founder."""

from contextlib import ExitStack

from interop.support.study_sites import Consortium


def test_a_partner_proposes_a_study_and_reports_it_without_the_founder(tmp_path):
    with ExitStack() as stack:
        consortium = Consortium(stack, tmp_path, ["north", "south"], namespaces=False)
        north, south = consortium.sites
        consortium.found_and_serve()
        consortium.propose(south, "second", study="[grid]\nlr = [0.1]\n")
        consortium.approve("second", [north])
        (run,) = consortium.wait_for_results("second", consortium.sites).runs
        assert run.status == "finished"
        models = {
            (site.study_dir("second") / "runs" / "lr=0.1" / "best_model.safetensors").read_bytes()
            for site in (north, south)
        }
        assert len(models) == 1
        for site in consortium.sites:
            site.kill_service()
        assert "1/1" in south.inside("studies/second")("report")
        assert "Audit passed" in south("audit")
