// @ts-check
// The merge of one sealed round, as sections 6 and 7 of docs/reference/protocol.md specify it.
//
// This member merges the whole model in every round. That is always allowed, and replaces the election and the failover.
// Its signatures follow from the round's inputs alone, so it needs no journal to avoid contradicting itself.

import { findInvalidChunk, readValues, weightedMean, withValues } from './merge.js'
import { INVALID, UNAVAILABLE, encodeAttestation, encodeClaim, encodeObjection } from './messages.js'

const FETCH_TIMEOUT_MS = 5000

/**
 * @param {bigint} set
 * @param {{ index: bigint }} member
 */
export function contains (set, member) {
  return (set >> member.index & 1n) === 1n
}

export class SealedRound {
  #membership
  #network
  #store
  #view
  #sealed
  #startedAt = performance.now()
  #excluded
  /** @type {bigint | null} The exclusions of the latest merge. */
  #mergedWithout = null
  /** @type {Map<bigint, Buffer>} The valid updates, by their authors' indexes. */
  #updates = new Map()
  /** @type {Map<number, Set<string>>} The members that cannot fetch an update, by its author's index. */
  #objectors = new Map()
  /** @type {Map<string, Uint8Array>} This member's signed messages, by subject. */
  messages = new Map()

  /**
   * @param {import('./joining.js').Membership} membership
   * @param {import('./network.js').Network} network
   * @param {import('./store.js').Store} store
   * @param {import('./member.js').View} view
   */
  constructor (membership, network, store, view) {
    this.#membership = membership
    this.#network = network
    this.#store = store
    this.#view = view
    this.#sealed = { round: Number(view.round), inputs: view.inputs }
    this.#excluded = view.banned
  }

  get inputs () {
    return this.#sealed.inputs
  }

  /**
   * Exclude an update once a quorum has reported it as unavailable. This member finds invalid updates itself.
   * @param {string} author
   * @param {import('./messages.js').Objection} objection
   */
  receive (author, { round, inputs, member, reason }) {
    const isInRoster = (/** @type {(member: import('./member.js').Member) => boolean} */ matches) => {
      return this.#view.members.some(other => matches(other) && contains(this.#view.roster, other))
    }
    if (round !== this.#sealed.round || inputs !== this.inputs || reason !== UNAVAILABLE) return
    if (!isInRoster(({ account }) => account === author) || !isInRoster(({ index }) => Number(index) === member)) return
    const objectors = (this.#objectors.get(member) ?? new Set()).add(author)
    this.#objectors.set(member, objectors)
    if (objectors.size > this.#membership.config.f) this.#excluded |= 1n << BigInt(member)
  }

  /** Try to fetch the missing updates, and merge once each update is either valid or excluded. */
  async step () {
    const missing = () => this.#included().filter(({ index }) => !this.#updates.has(index))
    await Promise.all(missing().map(member => this.#fetchUpdate(member)))
    const rosterSize = this.#view.members.filter(member => contains(this.#view.roster, member)).length
    if (missing().length === 0 && 2 * this.#included().length >= rosterSize && this.#mergedWithout !== this.#excluded) {
      this.#merge()
    }
  }

  #included () {
    return this.#view.members.filter(member => contains(this.#view.submitted & ~this.#excluded, member))
  }

  /** @param {import('./member.js').Member} member */
  async #fetchUpdate (member) {
    const { config, terms } = this.#membership
    const update = await this.#network.fetch(member.digest)
    if (update === null) {
      if (performance.now() - this.#startedAt > FETCH_TIMEOUT_MS) this.#object(member, UNAVAILABLE, 0)
      return
    }
    const invalidChunk = findInvalidChunk(update, config.schema, terms.merge.max_abs)
    if (invalidChunk === null) {
      this.#updates.set(member.index, update)
    } else {
      this.#excluded |= 1n << member.index
      this.#object(member, INVALID, invalidChunk)
    }
  }

  /**
   * @param {import('./member.js').Member} member
   * @param {number} reason
   * @param {number} chunk
   */
  #object (member, reason, chunk) {
    const objection = { ...this.#sealed, member: Number(member.index), reason, chunk }
    this.messages.set(`objection ${member.index} ${reason}`, encodeObjection(this.#membership, objection))
    this.receive(this.#membership.wallet.address, objection)
  }

  #merge () {
    const excluded = this.#excluded
    const updates = this.#included()
      .sort((a, b) => BigInt(a.account) < BigInt(b.account) ? -1 : 1)
      .map(({ index, weight }) => ({ file: /** @type {Buffer} */ (this.#updates.get(index)), weight: Number(weight) }))
    const mean = weightedMean(updates.map(({ file, weight }) => ({ values: readValues(file), weight })))
    const model = withValues(updates[0].file, mean)

    const merged = this.#store.addFile(model)
    const slices = this.#store.addSlices(model, Number(this.#view.k))
    for (const [slice, digest] of slices.entries()) {
      this.messages.set(`claim ${slice}`, encodeClaim(this.#membership, { ...this.#sealed, excluded, slice, digest }))
    }
    const attestation = { ...this.#sealed, excluded, merged, slices, mask: 2 ** slices.length - 1 }
    this.messages.set('attestation', encodeAttestation(this.#membership, attestation))
    this.#mergedWithout = excluded
  }
}
