"""Import paths of earlier releases, which keep working and yield the same objects as the current paths.

`import swarmp2p` installs the redirects. Every moved module or package needs an entry in `MODULES`, because
user programs import modules by path and pickles contain such paths. For the same reasons, `old_names.json` lists the
classes, functions and constants without a leading underscore that were renamed after a release.
"""

import functools
import importlib
import importlib.util
import json
import pkgutil
import sys
import warnings
from collections.abc import Mapping, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

from swarmp2p.core.aliases import NAMES as QUIET_NAMES

MODULES = {
    "swarmp2p.project.device": "swarmp2p.peer.hosting.joining",
    "swarmp2p.project.invitation_ticket": "swarmp2p.peer.hosting.invitation_ticket",
    "swarmp2p.project.invitation_ticket_client": "swarmp2p.peer.hosting.invitation_ticket_client",
    "swarmp2p.project.issued_tickets": "swarmp2p.peer.hosting.issued_tickets",
    "swarmp2p.project.node_settings": "swarmp2p.peer.hosting.node_settings",
    "swarmp2p.project.offered_terms": "swarmp2p.peer.hosting.offered_terms",
    "swarmp2p.project.ticket_messages": "swarmp2p.peer.hosting.ticket_messages",
    "swarmp2p.project.ticket_server": "swarmp2p.peer.hosting.ticket_server",
    "swarmp2p.reporting.member_names": "swarmp2p.common.member_names",
    "swarmp2p.adapters.sandbox": "swarmp2p.sandbox",
    "swarmp2p.adapters.statistics": "swarmp2p.statistics.analyses",
    "swarmp2p.adapters.survival": "swarmp2p.statistics.survival",
    "swarmp2p.apps.consortium": "swarmp2p.project",
    "swarmp2p.apps.dashboard": "swarmp2p.reporting",
    "swarmp2p.apps.health_checks": "swarmp2p.project.health_checks",
    "swarmp2p.apps.migration": "swarmp2p.project.migration",
    "swarmp2p.apps.statistics": "swarmp2p.statistics.report",
    "swarmp2p.apps.statistics.published_counts": "swarmp2p.statistics.report.disclosure",
    "swarmp2p.apps.statistics.suppression": "swarmp2p.statistics.report.disclosure",
    "swarmp2p.apps.studies": "swarmp2p.studies",
    "swarmp2p.apps.templates": "swarmp2p.project.templates",
    "swarmp2p.adapters.hpe_arguments": "swarmp2p.adapters.hpe_swarm_learning_arguments",
    "swarmp2p.adapters.loop": "swarmp2p.adapters.training_loop",
    "swarmp2p.adapters.meeting": "swarmp2p.adapters.training_loop",
    "swarmp2p.adapters.scaler": "swarmp2p.adapters.feature_scaler",
    "swarmp2p.adapters.share": "swarmp2p.adapters.tensor_selection",
    "swarmp2p.adapters.survival.cases": "swarmp2p.statistics.survival.follow_up_data",
    "swarmp2p.adapters.survival.design": "swarmp2p.statistics.survival.design_matrix",
    "swarmp2p.adapters.survival.exact_sums": "swarmp2p.statistics.survival.fixed_point_sums",
    "swarmp2p.adapters.torch_member": "swarmp2p.adapters.torch_trainer",
    "swarmp2p.adapters.torch_methods": "swarmp2p.adapters.torch_non_iid_methods",
    "swarmp2p.adapters.torch_private": "swarmp2p.adapters.torch_dp",
    "swarmp2p.adapters.torch_scaler": "swarmp2p.adapters.torch_feature_scaler",
    "swarmp2p.admin": "swarmp2p.control.admin",
    "swarmp2p.admin.by_hand": "swarmp2p.control.admin.wallet_export",
    "swarmp2p.admin.checking": "swarmp2p.project.health_checks",
    "swarmp2p.admin.founding": "swarmp2p.control.admin.founding",
    "swarmp2p.admin.node_keys": "swarmp2p.control.admin.node_keys",
    "swarmp2p.admin.once": "swarmp2p.control.chain.idempotency",
    "swarmp2p.admin.payments": "swarmp2p.money.payments",
    "swarmp2p.admin.relaying": "swarmp2p.peer.relay_node",
    "swarmp2p.admission": "swarmp2p.common.connection_limits",
    "swarmp2p.audit": "swarmp2p.control.audit",
    "swarmp2p.audit.check": "swarmp2p.control.audit.history_checks",
    "swarmp2p.audit.evidence": "swarmp2p.control.audit.chain_data",
    "swarmp2p.audit.inviters": "swarmp2p.control.audit.invitation_chain",
    "swarmp2p.audit.recompute": "swarmp2p.control.audit.recompute",
    "swarmp2p.audit.replay": "swarmp2p.control.audit.replay",
    "swarmp2p.audit.report": "swarmp2p.control.audit.report",
    "swarmp2p.chain": "swarmp2p.control.chain",
    "swarmp2p.chain.abi_codec": "swarmp2p.control.chain.abi_codec",
    "swarmp2p.chain.accounts": "swarmp2p.control.chain.accounts",
    "swarmp2p.chain.blocks": "swarmp2p.control.chain.block_numbers",
    "swarmp2p.chain.client": "swarmp2p.control.chain.contract_client",
    "swarmp2p.chain.command_journal": "swarmp2p.control.chain.command_journal",
    "swarmp2p.chain.contract": "swarmp2p.control.chain.contract",
    "swarmp2p.chain.creation": "swarmp2p.control.chain.deployment",
    "swarmp2p.chain.fees": "swarmp2p.control.chain.fees",
    "swarmp2p.chain.history": "swarmp2p.control.chain.history",
    "swarmp2p.chain.interface": "swarmp2p.control.chain.interface",
    "swarmp2p.chain.joining": "swarmp2p.control.chain.enrollment",
    "swarmp2p.chain.json_rpc": "swarmp2p.control.chain.json_rpc",
    "swarmp2p.chain.node": "swarmp2p.control.chain.endpoint",
    "swarmp2p.chain.rpc": "swarmp2p.control.chain.rpc",
    "swarmp2p.chain.signer_program": "swarmp2p.control.chain.accounts",
    "swarmp2p.chain.transactions": "swarmp2p.control.chain.transactions",
    "swarmp2p.chain.treasury": "swarmp2p.control.chain.treasury",
    "swarmp2p.cli.acting": "swarmp2p.cli.signing",
    "swarmp2p.cli.garbage": "swarmp2p.cli.gc_tuning",
    "swarmp2p.cli.looking": "swarmp2p.cli.inspection",
    "swarmp2p.cli.named_learner": "swarmp2p.cli.learner_loader",
    "swarmp2p.cli.nesting": "swarmp2p.cli.delegate",
    "swarmp2p.cli.partners": "swarmp2p.cli.consortium",
    "swarmp2p.cli.predicting": "swarmp2p.cli.inference",
    "swarmp2p.cli.trying": "swarmp2p.cli.local",
    "swarmp2p.cli.unused_imports": "swarmp2p.cli.lazy_imports",
    "swarmp2p.cli.validators": "swarmp2p.cli.validator_networks",
    "swarmp2p.consortium": "swarmp2p.project",
    "swarmp2p.consortium.accepting": "swarmp2p.project.accept",
    "swarmp2p.consortium.approval": "swarmp2p.project.review_approval",
    "swarmp2p.consortium.change_log": "swarmp2p.project.script_change_log",
    "swarmp2p.consortium.changes": "swarmp2p.project.program_versions",
    "swarmp2p.consortium.changing": "swarmp2p.project.program_vote",
    "swarmp2p.consortium.checking": "swarmp2p.project.program_checks",
    "swarmp2p.consortium.desk": "swarmp2p.peer.hosting.ticket_server",
    "swarmp2p.consortium.markdown": "swarmp2p.project.markdown",
    "swarmp2p.consortium.name_sharing": "swarmp2p.project.member_name_sync",
    "swarmp2p.consortium.node": "swarmp2p.project.member_background_tasks",
    "swarmp2p.consortium.node_settings": "swarmp2p.peer.hosting.node_settings",
    "swarmp2p.consortium.opening": "swarmp2p.project.open",
    "swarmp2p.consortium.parties": "swarmp2p.project.party_contacts",
    "swarmp2p.consortium.proposal": "swarmp2p.project.proposal_download",
    "swarmp2p.consortium.review": "swarmp2p.project.review_file",
    "swarmp2p.consortium.review_network": "swarmp2p.project.security_review_network",
    "swarmp2p.consortium.review_privacy": "swarmp2p.project.security_review_privacy",
    "swarmp2p.consortium.review_sandbox": "swarmp2p.project.security_review_sandbox",
    "swarmp2p.consortium.review_script": "swarmp2p.project.security_review_script",
    "swarmp2p.consortium.ticket": "swarmp2p.peer.hosting.invitation_ticket",
    "swarmp2p.consortium.ticket_client": "swarmp2p.peer.hosting.invitation_ticket_client",
    "swarmp2p.consortium.trained_model": "swarmp2p.project.trained_model",
    "swarmp2p.content": "swarmp2p.dataplane.content",
    "swarmp2p.content._leaves": "swarmp2p.dataplane.content._leaves",
    "swarmp2p.content._receiving": "swarmp2p.dataplane.content._receiving",
    "swarmp2p.content.archive": "swarmp2p.dataplane.content.read_only_store",
    "swarmp2p.content.bitswap": "swarmp2p.dataplane.content.bitswap",
    "swarmp2p.content.bitswap_messages": "swarmp2p.dataplane.content.bitswap_messages",
    "swarmp2p.content.blocks": "swarmp2p.dataplane.content.blocks",
    "swarmp2p.content.embedded": "swarmp2p.dataplane.content.embedded_store",
    "swarmp2p.content.exchange": "swarmp2p.dataplane.content.exchange",
    "swarmp2p.content.exchange.asking": "swarmp2p.dataplane.content.exchange.client",
    "swarmp2p.content.exchange.conversation": "swarmp2p.dataplane.content.exchange.io",
    "swarmp2p.content.exchange.differences": "swarmp2p.dataplane.content.exchange.delta",
    "swarmp2p.content.exchange.fetcher": "swarmp2p.dataplane.content.exchange.fetcher",
    "swarmp2p.content.exchange.packing": "swarmp2p.dataplane.content.exchange.compression",
    "swarmp2p.content.exchange.requests": "swarmp2p.dataplane.content.exchange.messages",
    "swarmp2p.content.exchange.serving": "swarmp2p.dataplane.content.exchange.server",
    "swarmp2p.content.exchange.tls": "swarmp2p.dataplane.content.exchange.tls",
    "swarmp2p.content.exchange.tls_client": "swarmp2p.dataplane.content.exchange.tls_client",
    "swarmp2p.content.exchange.tls_server": "swarmp2p.dataplane.content.exchange.tls_server",
    "swarmp2p.content.gateway": "swarmp2p.dataplane.content.gateway",
    "swarmp2p.content.interface": "swarmp2p.dataplane.content.interface",
    "swarmp2p.content.kubo": "swarmp2p.dataplane.content.kubo",
    "swarmp2p.content.part": "swarmp2p.dataplane.content.partial_files",
    "swarmp2p.content.unixfs": "swarmp2p.dataplane.content.unixfs",
    "swarmp2p.control.abi_codec": "swarmp2p.control.chain.abi_codec",
    "swarmp2p.control.agreement": "swarmp2p.control.terms.founder_agreement",
    "swarmp2p.control.anvil": "swarmp2p.control.devchain.anvil",
    "swarmp2p.control.ballot": "swarmp2p.control.terms.ballot",
    "swarmp2p.control.chain.server": "swarmp2p.control.devchain.embedded.server",
    "swarmp2p.control.contract": "swarmp2p.control.chain.contract",
    "swarmp2p.control.faucet": "swarmp2p.control.chain.faucet",
    "swarmp2p.control.geth": "swarmp2p.control.devchain.geth",
    "swarmp2p.control.history": "swarmp2p.control.chain.history",
    "swarmp2p.control.interface": "swarmp2p.control.chain.interface",
    "swarmp2p.control.invitation": "swarmp2p.control.terms.invitation",
    "swarmp2p.control.manifest": "swarmp2p.control.terms.manifest",
    "swarmp2p.control.manifest_file": "swarmp2p.control.terms.manifest_file",
    "swarmp2p.control.paper_box": "swarmp2p.control.terms.document_store",
    "swarmp2p.control.review": "swarmp2p.control.terms.summary",
    "swarmp2p.control.rpc": "swarmp2p.control.chain.rpc",
    "swarmp2p.control.treasury": "swarmp2p.control.chain.treasury",
    "swarmp2p.core.contract": "swarmp2p.core.contract_model",
    "swarmp2p.core.decide": "swarmp2p.core.next_peer_actions",
    "swarmp2p.core.file_kinds": "swarmp2p.core.file_detection",
    "swarmp2p.core.groups": "swarmp2p.core.mask_groups",
    "swarmp2p.core.history": "swarmp2p.core.contract_events",
    "swarmp2p.core.money": "swarmp2p.core.treasury_types",
    "swarmp2p.core.observe": "swarmp2p.core.local_state_updates",
    "swarmp2p.core.others_json": "swarmp2p.core.untrusted_json",
    "swarmp2p.core.outcomes": "swarmp2p.core.peer_action_outcomes",
    "swarmp2p.core.pace": "swarmp2p.core.pacing",
    "swarmp2p.core.schema": "swarmp2p.core.tensor_schema",
    "swarmp2p.core.slices": "swarmp2p.core.model_slices",
    "swarmp2p.core.store": "swarmp2p.core.local_state",
    "swarmp2p.core.typed": "swarmp2p.core.eip712",
    "swarmp2p.core.view": "swarmp2p.core.chain_view",
    "swarmp2p.csv_output": "swarmp2p.common.csv_output",
    "swarmp2p.dashboard": "swarmp2p.reporting",
    "swarmp2p.dashboard.board": "swarmp2p.reporting.state",
    "swarmp2p.dashboard.by_site": "swarmp2p.reporting.site_results",
    "swarmp2p.dashboard.digest": "swarmp2p.reporting.view_model",
    "swarmp2p.dashboard.grids": "swarmp2p.reporting.site_tables",
    "swarmp2p.dashboard.metrics": "swarmp2p.reporting.prometheus",
    "swarmp2p.dashboard.names": "swarmp2p.common.member_names",
    "swarmp2p.dashboard.past": "swarmp2p.reporting.history",
    "swarmp2p.dashboard.provenance": "swarmp2p.reporting.model_provenance",
    "swarmp2p.dashboard.publication": "swarmp2p.reporting.html_report",
    "swarmp2p.dashboard.server": "swarmp2p.reporting.server",
    "swarmp2p.dashboard.table": "swarmp2p.reporting.rounds_table",
    "swarmp2p.demo": "swarmp2p.apps.demo",
    "swarmp2p.demo.alone": "swarmp2p.apps.demo.baseline",
    "swarmp2p.demo.data": "swarmp2p.apps.demo.data",
    "swarmp2p.demo.founding": "swarmp2p.apps.demo.founding",
    "swarmp2p.demo.learner": "swarmp2p.apps.demo.learner",
    "swarmp2p.demo.options": "swarmp2p.apps.demo.options",
    "swarmp2p.demo.peer": "swarmp2p.apps.demo.peer",
    "swarmp2p.demo.run": "swarmp2p.apps.demo.run",
    "swarmp2p.demo.torch_learner": "swarmp2p.apps.demo.torch_learner",
    "swarmp2p.deprecation": "swarmp2p.common.deprecation",
    "swarmp2p.devchain": "swarmp2p.control.devchain",
    "swarmp2p.devchain.anvil": "swarmp2p.control.devchain.anvil",
    "swarmp2p.devchain.cometbft": "swarmp2p.control.devchain.cometbft",
    "swarmp2p.devchain.embedded": "swarmp2p.control.devchain.embedded",
    "swarmp2p.devchain.embedded.blocks": "swarmp2p.control.devchain.embedded.blocks",
    "swarmp2p.devchain.embedded.computation": "swarmp2p.control.devchain.embedded.interpreter",
    "swarmp2p.devchain.embedded.endpoint": "swarmp2p.control.devchain.embedded.endpoint",
    "swarmp2p.devchain.embedded.evm": "swarmp2p.control.devchain.embedded.evm",
    "swarmp2p.devchain.embedded.methods": "swarmp2p.control.devchain.embedded.rpc_methods",
    "swarmp2p.devchain.embedded.own_process": "swarmp2p.control.devchain.embedded.process",
    "swarmp2p.devchain.embedded.server": "swarmp2p.control.devchain.embedded.server",
    "swarmp2p.devchain.faucet": "swarmp2p.control.chain.faucet",
    "swarmp2p.devchain.folders": "swarmp2p.control.devchain.data_dirs",
    "swarmp2p.devchain.geth": "swarmp2p.control.devchain.geth",
    "swarmp2p.devchain.processes": "swarmp2p.control.devchain.processes",
    "swarmp2p.extras": "swarmp2p.common.extras",
    "swarmp2p.failures": "swarmp2p.common.tracebacks",
    "swarmp2p.figure": "swarmp2p.ml.plots",
    "swarmp2p.files": "swarmp2p.common.files",
    "swarmp2p.folder": "swarmp2p.common.project_dir",
    "swarmp2p.home": "swarmp2p.common.home",
    "swarmp2p.http_requests": "swarmp2p.common.http_server",
    "swarmp2p.http_responses": "swarmp2p.common.http_responses",
    "swarmp2p.identity": "swarmp2p.common.identity",
    "swarmp2p.inference": "swarmp2p.apps.private_inference",
    "swarmp2p.inference.allowances": "swarmp2p.apps.private_inference.quotas",
    "swarmp2p.inference.answering": "swarmp2p.apps.private_inference.server",
    "swarmp2p.inference.arithmetic": "swarmp2p.apps.private_inference.mpc_arithmetic",
    "swarmp2p.inference.asking": "swarmp2p.apps.private_inference.client",
    "swarmp2p.inference.channel": "swarmp2p.apps.private_inference.channel",
    "swarmp2p.inference.circuits": "swarmp2p.apps.private_inference.mpc_circuits",
    "swarmp2p.inference.computing": "swarmp2p.apps.private_inference.coordinator",
    "swarmp2p.inference.members": "swarmp2p.apps.private_inference.server_list",
    "swarmp2p.inference.model_file": "swarmp2p.apps.private_inference.model_file",
    "swarmp2p.inference.offer": "swarmp2p.apps.private_inference.model_info",
    "swarmp2p.inference.plans": "swarmp2p.apps.private_inference.fixed_point",
    "swarmp2p.inference.records": "swarmp2p.apps.private_inference.encoding",
    "swarmp2p.inference.shares": "swarmp2p.apps.private_inference.secret_sharing",
    "swarmp2p.inference.worker": "swarmp2p.apps.private_inference.worker",
    "swarmp2p.journal": "swarmp2p.common.journal",
    "swarmp2p.locks": "swarmp2p.common.locks",
    "swarmp2p.merge": "swarmp2p.ml.merge",
    "swarmp2p.merge._steps": "swarmp2p.ml.merge._steps",
    "swarmp2p.merge.apply": "swarmp2p.ml.merge.apply_rules",
    "swarmp2p.merge.base": "swarmp2p.ml.merge.rule",
    "swarmp2p.merge.distances": "swarmp2p.ml.merge.distances",
    "swarmp2p.merge.first_model": "swarmp2p.ml.merge.genesis",
    "swarmp2p.merge.floats": "swarmp2p.ml.merge.floats",
    "swarmp2p.merge.kernels": "swarmp2p.ml.merge.mean_kernels",
    "swarmp2p.merge.layout": "swarmp2p.ml.merge.chunk_layout",
    "swarmp2p.merge.masking": "swarmp2p.ml.merge.secure_aggregation",
    "swarmp2p.merge.mean_rules": "swarmp2p.ml.merge.mean_rules",
    "swarmp2p.merge.methods": "swarmp2p.ml.merge.training_methods",
    "swarmp2p.merge.parameters": "swarmp2p.ml.merge.rule_parameters",
    "swarmp2p.merge.registry": "swarmp2p.ml.merge.registry",
    "swarmp2p.merge.robust_rules": "swarmp2p.ml.merge.robust_rules",
    "swarmp2p.merge.rule": "swarmp2p.ml.merge.rule",
    "swarmp2p.merge.sections": "swarmp2p.ml.merge.alignment",
    "swarmp2p.merge.self_test": "swarmp2p.ml.merge.self_test",
    "swarmp2p.merge.steps": "swarmp2p.ml.merge.quantization",
    "swarmp2p.merge.tensors": "swarmp2p.ml.merge.tensors",
    "swarmp2p.merge.untrained": "swarmp2p.ml.merge.buffers",
    "swarmp2p.merge.validate": "swarmp2p.ml.merge.validate",
    "swarmp2p.merge.wires": "swarmp2p.ml.merge.codecs",
    "swarmp2p.nested": "swarmp2p.peer.nested",
    "swarmp2p.nested.delegate": "swarmp2p.peer.nested.delegate_contract",
    "swarmp2p.nested.nested_peer": "swarmp2p.peer.nested.nested_peer",
    "swarmp2p.nested.outer": "swarmp2p.peer.nested.outer_swarm",
    "swarmp2p.nested.seat": "swarmp2p.peer.nested.speaker_state",
    "swarmp2p.nested.speaker": "swarmp2p.peer.nested.outer_representative",
    "swarmp2p.nested.within": "swarmp2p.peer.nested.inner_member",
    "swarmp2p.network": "swarmp2p.dataplane.network",
    "swarmp2p.network.addresses": "swarmp2p.dataplane.network.addresses",
    "swarmp2p.network.bootstrap": "swarmp2p.dataplane.network.bootstrap",
    "swarmp2p.network.gossip": "swarmp2p.dataplane.network.gossip",
    "swarmp2p.network.hardening": "swarmp2p.dataplane.network.libp2p_patches",
    "swarmp2p.network.host": "swarmp2p.dataplane.network.host",
    "swarmp2p.network.interface": "swarmp2p.dataplane.network.interface",
    "swarmp2p.network.limits": "swarmp2p.dataplane.network.limits",
    "swarmp2p.network.peer_ids": "swarmp2p.dataplane.network.peer_ids",
    "swarmp2p.network.tcp": "swarmp2p.dataplane.network.tcp",
    "swarmp2p.network.wire": "swarmp2p.dataplane.network.messages",
    "swarmp2p.peer.ahead": "swarmp2p.peer.prefetch",
    "swarmp2p.peer.content_links": "swarmp2p.peer.transfers",
    "swarmp2p.peer.delivery": "swarmp2p.peer.message_delivery",
    "swarmp2p.peer.driver": "swarmp2p.peer.main_loop",
    "swarmp2p.peer.ending": "swarmp2p.peer.completion",
    "swarmp2p.peer.evidence": "swarmp2p.money.misconduct_proofs",
    "swarmp2p.peer.founding": "swarmp2p.control.admin.founding",
    "swarmp2p.peer.misconduct": "swarmp2p.money.misconduct_proofs",
    "swarmp2p.peer.models": "swarmp2p.peer.model_files",
    "swarmp2p.peer.opening": "swarmp2p.peer.startup",
    "swarmp2p.peer.papers": "swarmp2p.peer.proposals",
    "swarmp2p.peer.payments": "swarmp2p.money.payments",
    "swarmp2p.peer.reconciler": "swarmp2p.peer.task_reconciler",
    "swarmp2p.peer.relaying": "swarmp2p.peer.relay_access",
    "swarmp2p.peer.reports": "swarmp2p.peer.metric_reports",
    "swarmp2p.peer.round.disk_room": "swarmp2p.peer.round.retention",
    "swarmp2p.peer.round.merged_model": "swarmp2p.peer.round.assemble",
    "swarmp2p.peer.round.merging": "swarmp2p.peer.round.merge",
    "swarmp2p.peer.round.messages": "swarmp2p.peer.round.attestations",
    "swarmp2p.peer.round.others_updates": "swarmp2p.peer.round.fetch_updates",
    "swarmp2p.peer.round.own_update": "swarmp2p.peer.round.train",
    "swarmp2p.peer.round.receipts": "swarmp2p.peer.round.bandwidth_receipts",
    "swarmp2p.peer.round.taking_over": "swarmp2p.peer.round.apply",
    "swarmp2p.peer.sites": "swarmp2p.peer.evaluation",
    "swarmp2p.peer.sites.own_table": "swarmp2p.peer.evaluation.local_results",
    "swarmp2p.peer.sites.part": "swarmp2p.peer.evaluation.service",
    "swarmp2p.peer.sites.passing": "swarmp2p.peer.evaluation.statement_sync",
    "swarmp2p.peer.sites.testing": "swarmp2p.peer.evaluation.evaluator",
    "swarmp2p.peer.telling": "swarmp2p.peer.round_log",
    "swarmp2p.peer.unreached": "swarmp2p.peer.connectivity",
    "swarmp2p.peer.waiting": "swarmp2p.peer.status_text",
    "swarmp2p.peer.watching": "swarmp2p.peer.chain_watcher",
    "swarmp2p.ports": "swarmp2p.common.ports",
    "swarmp2p.privacy": "swarmp2p.ml.privacy",
    "swarmp2p.privacy.account": "swarmp2p.ml.privacy.accountant",
    "swarmp2p.privacy.budget": "swarmp2p.ml.privacy.budget",
    "swarmp2p.privacy.chance": "swarmp2p.ml.privacy.secure_rng",
    "swarmp2p.privacy.epsilon": "swarmp2p.ml.privacy.epsilon",
    "swarmp2p.privacy.ledger": "swarmp2p.ml.privacy.ledger",
    "swarmp2p.program": "swarmp2p.sandbox",
    "swarmp2p.program.confinement": "swarmp2p.sandbox.bubblewrap",
    "swarmp2p.program.data_links": "swarmp2p.sandbox.data_symlinks",
    "swarmp2p.program.host_paths": "swarmp2p.sandbox.host_paths",
    "swarmp2p.program.launcher": "swarmp2p.sandbox.launcher",
    "swarmp2p.program.learner": "swarmp2p.sandbox.proxy_learner",
    "swarmp2p.program.limits": "swarmp2p.sandbox.limits",
    "swarmp2p.program.lines": "swarmp2p.sandbox.ipc",
    "swarmp2p.program.link": "swarmp2p.sandbox.host_channel",
    "swarmp2p.program.member": "swarmp2p.sandbox.script_api",
    "swarmp2p.program.output": "swarmp2p.sandbox.output_directory",
    "swarmp2p.program.own_data": "swarmp2p.sandbox.script_data",
    "swarmp2p.program.packages": "swarmp2p.sandbox.requirements",
    "swarmp2p.program.plan": "swarmp2p.sandbox.launch_plan",
    "swarmp2p.program.prediction": "swarmp2p.sandbox.prediction",
    "swarmp2p.program.process": "swarmp2p.sandbox.process",
    "swarmp2p.program.sandbox": "swarmp2p.sandbox.supervisor",
    "swarmp2p.program.script_text": "swarmp2p.sandbox.untrusted_output",
    "swarmp2p.program.seccomp": "swarmp2p.sandbox.seccomp",
    "swarmp2p.program.site_settings": "swarmp2p.sandbox.site_settings",
    "swarmp2p.program.start": "swarmp2p.sandbox.runner",
    "swarmp2p.program.trees": "swarmp2p.sandbox.file_trees",
    "swarmp2p.program.trying": "swarmp2p.sandbox.dry_run",
    "swarmp2p.program.watchdog": "swarmp2p.sandbox.watchdog",
    "swarmp2p.proxies": "swarmp2p.common.http_proxies",
    "swarmp2p.racing": "swarmp2p.common.happy_eyeballs",
    "swarmp2p.reach": "swarmp2p.dataplane.relay",
    "swarmp2p.reach.chain_requests": "swarmp2p.dataplane.relay.rpc_proxy",
    "swarmp2p.reach.detours": "swarmp2p.dataplane.relay.routes",
    "swarmp2p.reach.relay": "swarmp2p.dataplane.relay.server",
    "swarmp2p.reach.splicing": "swarmp2p.dataplane.relay.stream_splicing",
    "swarmp2p.rewards": "swarmp2p.money",
    "swarmp2p.rewards.metering": "swarmp2p.money.contribution_metering",
    "swarmp2p.rewards.policy": "swarmp2p.money.reward_policy",
    "swarmp2p.rewards.receipts": "swarmp2p.money.bandwidth_receipts",
    "swarmp2p.rewards.settlement": "swarmp2p.money.settlement",
    "swarmp2p.rewards.statement": "swarmp2p.money.earnings",
    "swarmp2p.simulation.chance": "swarmp2p.simulation.rng",
    "swarmp2p.sites": "swarmp2p.peer.evaluation",
    "swarmp2p.sites.cases": "swarmp2p.ml.cases",
    "swarmp2p.sites.predictions": "swarmp2p.peer.evaluation.predictions",
    "swarmp2p.sites.scores": "swarmp2p.ml.metrics",
    "swarmp2p.sites.statements": "swarmp2p.peer.evaluation.signed_results",
    "swarmp2p.sites.sums": "swarmp2p.peer.evaluation.masked_sums",
    "swarmp2p.tables": "swarmp2p.ml.tabular",
    "swarmp2p.tables.cell_formats": "swarmp2p.ml.tabular.cell_formats",
    "swarmp2p.tables.columns": "swarmp2p.ml.tabular.columns",
    "swarmp2p.tables.dictionary": "swarmp2p.ml.tabular.data_dictionary",
    "swarmp2p.tables.draft": "swarmp2p.ml.tabular.draft_dictionary",
    "swarmp2p.tables.encodings": "swarmp2p.ml.tabular.encodings",
    "swarmp2p.tables.files": "swarmp2p.ml.tabular.file_formats",
    "swarmp2p.tables.frames": "swarmp2p.ml.tabular.dataframe_serialization",
    "swarmp2p.tables.identifiers": "swarmp2p.ml.tabular.identifier_detection",
    "swarmp2p.tables.layout": "swarmp2p.ml.tabular.header_detection",
    "swarmp2p.tables.numbers": "swarmp2p.ml.tabular.number_parsing",
    "swarmp2p.tables.reading": "swarmp2p.ml.tabular.reader",
    "swarmp2p.tables.records": "swarmp2p.ml.tabular.csv_tokenizer",
    "swarmp2p.tables.scaling": "swarmp2p.ml.tabular.scaling",
    "swarmp2p.tables.source": "swarmp2p.ml.tabular.reader_interface",
    "swarmp2p.tables.spreadsheets": "swarmp2p.ml.tabular.spreadsheets",
    "swarmp2p.tables.values": "swarmp2p.ml.tabular.value_conversion",
    "swarmp2p.templates": "swarmp2p.project.templates",
    "swarmp2p.templates.predict_keras": "swarmp2p.project.templates.predict_keras",
    "swarmp2p.templates.predict_lightning": "swarmp2p.project.templates.predict_lightning",
    "swarmp2p.templates.predict_numpy": "swarmp2p.project.templates.predict_numpy",
    "swarmp2p.templates.predict_torch": "swarmp2p.project.templates.predict_torch",
    "swarmp2p.templates.predict_transformers": "swarmp2p.project.templates.predict_transformers",
    "swarmp2p.templates.table_numpy": "swarmp2p.project.templates.table_numpy",
    "swarmp2p.templates.table_sklearn": "swarmp2p.project.templates.table_sklearn",
    "swarmp2p.templates.table_torch": "swarmp2p.project.templates.table_torch",
    "swarmp2p.templates.train_keras": "swarmp2p.project.templates.train_keras",
    "swarmp2p.templates.train_lightning": "swarmp2p.project.templates.train_lightning",
    "swarmp2p.templates.train_numpy": "swarmp2p.project.templates.train_numpy",
    "swarmp2p.templates.train_sklearn": "swarmp2p.project.templates.train_sklearn",
    "swarmp2p.templates.train_torch": "swarmp2p.project.templates.train_torch",
    "swarmp2p.templates.train_transformers": "swarmp2p.project.templates.train_transformers",
    "swarmp2p.templates.two_members": "swarmp2p.project.templates.two_members",
    "swarmp2p.terminal": "swarmp2p.common.terminal",
    "swarmp2p.terms": "swarmp2p.control.terms",
    "swarmp2p.terms.agreement": "swarmp2p.control.terms.founder_agreement",
    "swarmp2p.terms.ballot": "swarmp2p.control.terms.ballot",
    "swarmp2p.terms.consent": "swarmp2p.control.terms.founder_agreement",
    "swarmp2p.terms.invitation": "swarmp2p.control.terms.invitation",
    "swarmp2p.terms.manifest": "swarmp2p.control.terms.manifest",
    "swarmp2p.terms.manifest_file": "swarmp2p.control.terms.manifest_file",
    "swarmp2p.terms.manifest_form": "swarmp2p.control.terms.manifest_schema",
    "swarmp2p.terms.manifest_text": "swarmp2p.control.terms.manifest_file",
    "swarmp2p.terms.metric": "swarmp2p.control.terms.manifest",
    "swarmp2p.terms.own_nodes": "swarmp2p.control.terms.rpc_override",
    "swarmp2p.terms.paper": "swarmp2p.control.terms.signed_document",
    "swarmp2p.terms.paper_box": "swarmp2p.control.terms.document_store",
    "swarmp2p.terms.program": "swarmp2p.control.terms.program_bundle",
    "swarmp2p.terms.review": "swarmp2p.control.terms.summary",
    "swarmp2p.terms.source_text": "swarmp2p.control.terms.script_source_display",
    "swarmp2p.testing.contract_model": "swarmp2p.core.contract_model",
    "swarmp2p.testing.memory_control": "swarmp2p.testing.fake_control_plane",
    "swarmp2p.testing.simulator": "swarmp2p.testing.protocol_sim",
    "swarmp2p.testing.simulator.__main__": "swarmp2p.testing.protocol_sim.__main__",
    "swarmp2p.testing.simulator.actions": "swarmp2p.testing.protocol_sim.actions",
    "swarmp2p.testing.simulator.chain": "swarmp2p.testing.protocol_sim.chain",
    "swarmp2p.testing.simulator.checkers": "swarmp2p.testing.protocol_sim.invariants",
    "swarmp2p.testing.simulator.content": "swarmp2p.testing.protocol_sim.content",
    "swarmp2p.testing.simulator.liars": "swarmp2p.testing.protocol_sim.byzantine",
    "swarmp2p.testing.simulator.masked_checkers": "swarmp2p.testing.protocol_sim.masking_invariants",
    "swarmp2p.testing.simulator.masked_files": "swarmp2p.testing.protocol_sim.masking_model",
    "swarmp2p.testing.simulator.peer": "swarmp2p.testing.protocol_sim.peer",
    "swarmp2p.testing.simulator.plan": "swarmp2p.testing.protocol_sim.scenario",
    "swarmp2p.testing.simulator.plants": "swarmp2p.testing.protocol_sim.mutants",
    "swarmp2p.testing.simulator.world": "swarmp2p.testing.protocol_sim.world",
    "swarmp2p.urls": "swarmp2p.common.urls",
    "swarmp2p.web": "swarmp2p.common.http_client",
}
"""The current path of each moved module, by its old path. A package's entry covers the modules that kept their names."""


@functools.cache
def renamed_members() -> dict[str, dict[str, str]]:
    """Return the current name of each renamed module member, by the module's current path and the member's old name."""
    table: dict[str, dict[str, str]] = json.loads(pkgutil.get_data("swarmp2p", "old_names.json") or b"")
    return table


class _OldNamesLoader(SourceFileLoader):
    """A source loader whose modules also answer to the old names of their renamed members."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module, new_names = ModuleType(spec.name), renamed_members()[spec.name]

        def get_by_old_name(name: str) -> Any:
            if name not in new_names:
                raise AttributeError(f"module {spec.name!r} has no attribute {name!r}")
            if name not in QUIET_NAMES:
                message = f"{spec.name}.{name} has been renamed to {new_names[name]}."
                warnings.warn(message, DeprecationWarning, stacklevel=2)
            return getattr(module, new_names[name])

        vars(module)["__getattr__"] = get_by_old_name
        return module


class _RedirectFinder(MetaPathFinder, Loader):
    """An import hook that resolves old module paths, and gives modules the old names of their renamed members."""

    def __init__(self) -> None:
        self.targets: dict[str, str] = {}

    def _current_path(self, old_path: str) -> str | None:
        if old_path in self.targets:
            return self.targets[old_path]
        package, _, name = old_path.rpartition(".")
        if not package or (moved := self._current_path(package)) is None:
            return None
        new_path = self.targets.get(f"{moved}.{name}", f"{moved}.{name}")
        return new_path if importlib.util.find_spec(new_path) else None

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if (new_path := self._current_path(fullname)) is not None:
            self.targets[fullname] = new_path
            return ModuleSpec(fullname, self)
        if not fullname.startswith("swarmp2p.") or fullname not in renamed_members():
            return None
        spec = PathFinder.find_spec(fullname, path)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _OldNamesLoader(fullname, spec.loader.path)
        return spec

    def exec_module(self, module: ModuleType) -> None:
        old_path = module.__name__
        new_path = self.targets[old_path]
        warnings.warn(f"{old_path} has moved to {new_path}. Update your import.", DeprecationWarning, stacklevel=2)
        sys.modules[old_path] = importlib.import_module(new_path)

    def get_code(self, fullname: str) -> CodeType:
        """Return the code that `python -m` runs for an old path. It runs the module or package at the current path."""
        source = f"import runpy; runpy.run_module({self.targets[fullname]!r}, run_name='__main__', alter_sys=True)"
        return compile(source, f"<redirect of {fullname}>", "exec")


_OLD_PATH_IMPORT_HOOK = _RedirectFinder()


def redirect(modules: Mapping[str, str]) -> None:
    """Make old module paths work with `import` and `python -m`.

    Args:
        modules: The current path of each moved module, by its old path.
    """
    _OLD_PATH_IMPORT_HOOK.targets |= modules
    for old_path, new_path in modules.items():
        # For `from old_package import module`, Python looks for the module's old name in the package's current path.
        package, _, name = old_path.rpartition(".")
        if package in modules and (mixed_path := f"{modules[package]}.{name}") != new_path:
            _OLD_PATH_IMPORT_HOOK.targets[mixed_path] = new_path
    if _OLD_PATH_IMPORT_HOOK not in sys.meta_path:
        # The hook must come first. Otherwise Python finds the files of a moved package and loads second copies of them.
        sys.meta_path.insert(0, _OLD_PATH_IMPORT_HOOK)
