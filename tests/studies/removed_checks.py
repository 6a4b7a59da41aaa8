"""For each attack, the checks that stop it: a function, a piece of its source, and the text that disables the check."""

from swarmp2p.control.terms import signed_json
from swarmp2p.programs.study_parameters import expand_parameters
from swarmp2p.project.round_gate import RoundGate
from swarmp2p.studies import commands, gate, privacy_budget, quota, terms
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.monitoring import overview
from swarmp2p.studies.results import attempt_manifest, run_folder
from swarmp2p.studies.runs import collection, founding, proposed_scripts, scheduler
from swarmp2p.studies.runs.scheduler import Scheduler
from swarmp2p.studies.site import Site
from swarmp2p.studies.state import RunState
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.transport import file_transfer
from swarmp2p.studies.transport.file_transfer import FileTransfer
from swarmp2p.studies.transport.links import SiteLinks
from swarmp2p.studies.transport.network import SiteNetwork
from swarmp2p.studies.transport.tunnels import Tunnels
from tests.studies import attacks

UNCAUGHT = "except Exception", "except EOFError"

REMOVED_CHECKS = {
    attacks.weaken_settings_for_fewer_sites: [
        (terms._derive_for_fewer_sites, "fields(Manifest)", "()"),
        (attempt_manifest.deployed_manifest, "settings=settings, ", ""),
        (attempt_manifest.deployed_manifest, "attempt.terms.interval_seconds", "manifest.interval_seconds"),
    ],
    attacks.propose_what_no_site_may_approve: [
        (terms.planned_terms, "terms.settings != PeerSettings()", "False"),
        (terms.planned_terms, " or terms.chain_id", ""),
        (terms.planned_terms, "terms.agreement", "False"),
        (terms.planned_terms, "spell_planned_rule(terms.rule)", "terms.rule"),
        (terms._check_plan, "is_reserved_study_name(study.name)", "False"),
        (terms._check_plan, ">= MAX_MODEL_SIZE", "< 0"),
        (terms._check_plan, "expand_parameters", ""),
        (terms._check_plan, "resolve_evaluation_disclosure", ""),
        (terms._check_plan, "}) > 1", "}) > 2"),
        (terms._check_plan, "sums_only or study.tell is None", "sums_only"),
        (terms._check_plan, "is not None or study.tell is None", "is not None"),
        (expand_parameters, "ensure_ascii=False", "ensure_ascii=True"),
    ],
    attacks.take_the_name_of_another_study: [
        (Site.unused_study_name, "if item.casefold()", "if item == suffixed or item.casefold()"),
    ],
    attacks.raise_the_privacy_budget: [
        (commands._check_privacy_budget, "require_allowed_epsilon", ""),
        (run_folder.configure_project, "require_allowed_epsilon", ""),
        (privacy_budget._dataset_names, "path.is_symlink()", "0"),
    ],
    attacks.start_before_all_have_approved: [(gate.objection_to_computing, "study.missing_approvals or ", "")],
    attacks.leave_out_a_site_too_early: [(Scheduler._objection_to, "self._is_gone(run, site)", "True")],
    attacks.add_rounds: [
        (gate.objection_to_training, "start.rounds_done >=", "0 >="),
        (RoundGate._record_update, "self._require_approved", ""),
        (RoundGate.on_step, "self._require_approved", ""),
    ],
    attacks.repeat_rounds: [
        (RoundGate._record_update, "round_ < self._log.last_round", "False"),
        (RoundGate._record_update, "if repeats >", "if 0 >"),
        (gate.objection_to_continuing, "< log.last_round - 1", "< 0"),
        (founding.join_attempt, "if objection and", "if False and"),
    ],
    attacks.repeat_a_masked_round_with_fewer_sites: [
        (gate.objection_to_continuing, "log.mask_group", "()"),
        (Scheduler._make_offers, "not self._may_continue(run, sites, rounds_done)", "False"),
    ],
    attacks.drop_a_site_from_a_masked_round: [
        (RoundGate._record_update, "group != self._log.mask_group", "False"),
        (RoundGate._record_update, " or model == self._log.model", ""),
    ],
    attacks.repeat_rounds_after_a_restore: [(gate.suspend_approvals_after_restore, "site.suspend_approval", "")],
    attacks.admit_a_stranger: [(RoundGate.on_step, "swarm.view.members", "()")],
    attacks.restart_without_end: [(scheduler._has_too_many_attempts, "MAX_SWARMS_PER_RUN", "1000")],
    attacks.invent_a_finished_attempt: [(DocumentStore._check_on_arrival, "isinstance(body, Deployment)", "False")],
    attacks.claim_completion_to_block_a_withdrawal: [
        (RunState.finished.fget, "attempt.is_verified", "True"),
        (gate.objection_to_sending, "store.refresh()", "pass"),
        (gate.objection_to_sending, "store.site.id in study.refusals", "False"),
        (Tunnels._forward, "not gate()", "True"),
        (FileTransfer._serve, "return is_script", "return True"),
        (gate.objection_to_computing, " or study.refusals", ""),
    ],
    attacks.ask_for_an_evaluation_during_a_withdrawal: [
        (collection._evaluate_best_model, "if objection_to_computing(run.study)", "if False"),
    ],
    attacks.keep_training_after_its_removal: [
        (SiteNetwork.request, "not self.is_in_roster(site)", "False"),
        (Scheduler._is_gone, "is_removed or ", ""),
    ],
    attacks.keep_a_removed_site_in_the_swarm: [
        (gate.objection_to_sending, ", *recipients}", "}"),
        (Scheduler._update_attempt, "objection_to_training(attempt) or ", ""),
    ],
    attacks.undo_a_removal: [
        (DocumentStore._check_rival_roster, "signers - removed", "signers"),
        (DocumentStore._check_rival_roster, " or removed & body.sites.keys()", ""),
        (DocumentStore._check_roster_proposal, "body.expires >", "0 >"),
        (DocumentStore._check_roster_proposal, "name.isprintable()", "True"),
    ],
    attacks.fill_the_disk: [
        (DocumentStore._check_on_arrival, "self._quota.require_room", ""),
        (DocumentStore._check_on_arrival, "isinstance(body, AboutRun | AboutAttempt)", "False"),
        (quota._disk_use, "MIN_PROPOSAL_BYTES", "0"),
        (proposed_scripts._require_room, "used + size", "0"),
        (Scheduler._open_runs, "discard_script", ""),
        (signed_json.recover_json_signer, "re.fullmatch", "re.match"),
    ],
    attacks.send_endless_records: [
        (file_transfer.max_record_size, "min(", "max("),
        (FileTransfer.fetch, 'self._turns[site, request["file"]]', "trio.Lock()"),
        (RunState.reported.fget, "store.site.id in self.study.refusals", "False"),
    ],
    attacks.send_while_the_disk_is_full: [
        (SiteLinks._receive_document, *UNCAUGHT),
        (commands.decline_study, "study.store.site.suspend_approval", ""),
        (gate.objection_to_sending, "not study.is_approved_here", "False"),
    ],
    attacks.provoke_unexpected_errors: [
        (SiteNetwork._serve, *UNCAUGHT),
        (SiteLinks._run_link, *UNCAUGHT),
        (SiteLinks._answer_call, *UNCAUGHT),
        (ServiceContext.contain_errors, *UNCAUGHT),
        (Scheduler._contain_errors, *UNCAUGHT),
        (overview._describe_study, *UNCAUGHT),
    ],
}
