// @ts-check
// The checks of a swarm's terms, as "Manifest digest" in docs/reference/protocol/joining.md specifies them.

import { hexlify, verifyMessage } from 'ethers'
import { formatCid, sha256 } from '../observer/files.js'
import { Refusal } from './founder.js'

const CONTRACT_VERSION = 3
const RULE = 'weighted_mean/1'

/**
 * The parsed text of `swarm.toml`, in which the founder has written every value that depends on others.
 * @typedef {Record<string, any>} Terms
 */

/**
 * Return the JSON whose hash is the contract's `manifest`. Rewards, codecs and privacy budgets are not supported.
 * @param {Terms} terms
 */
export function encodeManifest (terms) {
  const { chain, model, members, rounds, timing, metric, merge, program } = terms
  const values = {
    version: timing.wait_limit === undefined ? 4 : 5,
    name: terms.name,
    purpose: terms.purpose,
    contracts: chain.contracts,
    genesis: model.genesis,
    size: model.size,
    schema: model.schema.slice(2),
    update_size: model.update_size ?? model.size,
    update_schema: (model.update_schema ?? model.schema).slice(2),
    public: model.public,
    program: program?.files,
    founders: members.founders.map((/** @type {string} */ address) => address.toLowerCase()),
    invite_signatures: members.invite_signatures,
    initial_members: members.initial,
    colluders: members.colluders,
    sync_interval: rounds.sync_interval,
    leaders: rounds.leaders,
    min_updates: rounds.min_updates,
    fraction_bps: Math.round(rounds.fraction * 1e4),
    max_missed: rounds.max_missed,
    max_rounds: readMaxRounds(terms),
    patience: rounds.patience,
    every: timing.every,
    collect_timeout: timing.collect_timeout,
    grace: timing.grace,
    offline_grace: timing.offline_grace,
    attachments: terms.attachments,
    wait_limit: timing.wait_limit,
    merge_timeout: timing.merge_timeout,
    abandon_after: timing.abandon_after,
    metric: metric.name,
    maximize: metric.direction === 'maximize',
    target_micro: metric.target === undefined ? null : Math.round(metric.target * 1e6),
    min_delta_micro: Math.round(metric.min_delta * 1e6),
    report: metric.report,
    named_only: metric.named_only,
    results_by_site: terms.privacy?.results_by_site,
    best_model: metric.best_model,
    rule: merge.rule,
    apply: merge.apply,
    max_abs: formatFloat(merge.max_abs),
    rewards: null
  }
  return JSON.stringify(values, Object.keys(values).sort())
    .replaceAll(/[\u007f-\uffff]/g, unit => `\\u${unit.charCodeAt(0).toString(16).padStart(4, '0')}`)
}

/**
 * @param {Terms} terms
 * @returns {number}
 */
export function readMaxRounds ({ rounds }) {
  return rounds.max_rounds === 'unlimited' ? 2 ** 32 - 1 : rounds.max_rounds
}

/** @param {number} value */
function formatFloat (value) {
  if (value >= 1e16 || value < 1e-4) return value.toExponential().replace(/([+-])(\d)$/, '$10$2')
  return Number.isInteger(value) ? value.toFixed(1) : String(value)
}

/**
 * Check that this member supports the terms and that the founder has signed them, and return the manifest's digest.
 * @param {Terms} terms
 * @param {string} founder
 */
export function verifyTerms (terms, founder) {
  const isSupported = terms.chain.contracts === CONTRACT_VERSION && terms.merge.rule === RULE &&
    terms.merge.apply === 'replace/1' && terms.members.founders.length === 1 &&
    [terms.rewards?.token, terms.privacy?.epsilon, terms.timing.every].every(value => value === undefined)
  if (!isSupported) {
    throw new Refusal(`This member supports only ${RULE}, one founder, and no codec, rewards, privacy budget or pace.`)
  }
  const manifest = Buffer.from(encodeManifest(terms))
  const digest = sha256(manifest)
  const quote = terms.name.includes("'") && !terms.name.includes('"') ? '"' : "'"
  const name = terms.name.replaceAll('\\', '\\\\').replaceAll(quote, `\\${quote}`)
  const approval = `I found the swarm ${quote}${name}${quote} on the terms of its manifest ${formatCid(digest, manifest.length)}.`
  const isFounder = terms.members.founders[0].toLowerCase() === founder.toLowerCase()
  if (!isFounder || verifyMessage(approval, terms.agreement.signatures[0]) !== founder) {
    throw new Refusal("The ticket's sender has not signed the offered terms.")
  }
  return hexlify(digest)
}
