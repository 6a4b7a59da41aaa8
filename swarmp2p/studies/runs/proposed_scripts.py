"""The download of a proposal's training script, and its removal if the study ends without this site's approval."""

from swarmp2p.control.terms.program_bundle import MAX_SERIALIZED_BUNDLE_BYTES, TrainingScriptBundle
from swarmp2p.core.errors import ConfigError, QuotaExceeded, SwarmError
from swarmp2p.sandbox.file_trees import walk_tree
from swarmp2p.studies import quota
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.state import StudyState, list_studies


async def fetch_script(ctx: ServiceContext, study: StudyState) -> None:
    """Download and store a study's script, and ask the operator for a review."""
    try:
        program = await _download(ctx, study)
        _require_room(study, sum(map(len, program.files.values())))
        ctx.site.save_program(study.id, program)
    except (QuotaExceeded, OSError) as error:
        ctx.links.report_local_failure(study.proposer, study.id, error)
        raise
    name, proposer = study.directory.name, ctx.store.names()[study.proposer]
    if study.needs_review:
        ctx.report(f"{proposer} proposes the study {name}. Review it with `swarmp2p study approve {name}`.")


def discard_script(study: StudyState) -> None:
    """Delete the service's copy of a script. A copy that a command has written under `studies/` is the operator's."""
    study.store.site.program_file(study.id).unlink(missing_ok=True)


async def _download(ctx: ServiceContext, study: StudyState) -> TrainingScriptBundle:
    download, errors = ctx.site.study_state_dir(study.id) / "download", []
    sources = await ctx.wait_for(lambda: [site for site in study.plan.sites if site in ctx.links.present()])
    _require_room(study, 0)
    for source in sorted(sources, key=lambda site: site != study.proposer):
        try:
            await ctx.files.fetch(source, download, MAX_SERIALIZED_BUNDLE_BYTES, study=study.id, file="script")
            return TrainingScriptBundle.from_bytes(download.read_bytes(), bytes.fromhex(study.plan.program))
        except QuotaExceeded:
            raise
        except SwarmError as error:
            errors.append(error)
        finally:
            download.unlink(missing_ok=True)
    raise errors[0]


def _require_room(study: StudyState, size: int) -> None:
    store, site = study.store, study.store.site
    if site.id not in study.missing_approvals:
        return
    folders = [
        folder
        for other in list_studies(store)
        if other.proposer == study.proposer and site.id in other.missing_approvals
        for folder in (other.directory, site.study_state_dir(other.id))
    ]
    used = sum(status.st_size for folder in folders for *_, status in walk_tree(folder, unlock=False))
    if used + size > quota.SCRIPT_QUOTA_BYTES:
        raise ConfigError(
            f"The script of the study {study.directory.name} was not stored, because the unapproved proposals of "
            f"{store.names()[study.proposer]} already take {used:,} bytes.",
            "Decline some of them, and delete their directories under studies/.",
        )
