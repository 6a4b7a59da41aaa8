// @ts-check
// The member's main loop, which acts on the contract's state as section 4 of docs/reference/protocol.md specifies.

import { setTimeout as sleep } from 'node:timers/promises'
import { computeAddress, hexlify } from 'ethers'
import { Refusal } from './founder.js'
import { readValues, withValues } from './merge.js'
import { decodeFinalModel, decodeObjection, encodeFinalModel, encodeTrainOnlyCapacity } from './messages.js'
import { SealedRound, contains } from './round.js'

const COLLECTING = 0n
const STOPPED = 2n
const IDLE = 1n
const ACTIVE = 2n
const POLL_INTERVAL_MS = 250
// Members forward at most 50 messages per second from one author.
const MESSAGE_INTERVAL_MS = 25
const LINGER_MS = 60_000

/**
 * The parts of the contract's `MemberView` and `View` that this member reads.
 * @typedef {{ index: bigint, account: string, status: bigint, weight: bigint, expires: bigint, digest: string }} Member
 * @typedef {object} View
 * @property {bigint} round
 * @property {bigint} phase
 * @property {bigint} k
 * @property {string} inputs
 * @property {string} head
 * @property {string} best
 * @property {bigint} submitted
 * @property {bigint} roster
 * @property {bigint} banned
 * @property {bigint} reported
 * @property {bigint} blockTimestamp
 * @property {Member[]} members
 */

/** @typedef {{ train: (values: Float32Array) => Float32Array, weight: number, merges: boolean }} Task */

/**
 * Call `attempt` until it returns something. Every error but a `Refusal` is printed and retried.
 * @template T
 * @param {() => Promise<T | undefined>} attempt
 * @returns {Promise<T>}
 */
export async function repeat (attempt) {
  for (let lastMessage = ''; ; await sleep(POLL_INTERVAL_MS)) {
    try {
      const result = await attempt()
      if (result !== undefined) return result
    } catch (error) {
      if (error instanceof Refusal) throw error
      if (String(error) !== lastMessage) console.error(`Retrying after ${error}`)
      lastMessage = String(error)
    }
  }
}

export class TrainingMember {
  #membership
  #network
  #store
  #task
  /** @type {SealedRound | null} */
  #sealedRound = null
  #roundNumber = 0n
  /** @type {Map<string, string>} The final model that each member has named in its status. */
  #finalModels = new Map()

  /**
   * @param {import('./joining.js').Membership} membership
   * @param {import('./network.js').Network} network
   * @param {import('./store.js').Store} store
   * @param {Task} task
   */
  constructor (membership, network, store, task) {
    this.#membership = membership
    this.#network = network
    this.#store = store
    this.#task = task
    network.subscribe('round', (key, message) => {
      const author = computeAddress(hexlify(key))
      const objection = decodeObjection(membership.domain, author, message)
      if (objection !== null) this.#sealedRound?.receive(author, objection)
    })
    network.subscribe('status', (key, message) => {
      const digest = decodeFinalModel(message)
      if (digest !== null) this.#finalModels.set(computeAddress(hexlify(key)), digest)
    })
  }

  /** Take part until the swarm has stopped, and return the final model. */
  async run () {
    return await repeat(async () => {
      const { view, me } = await this.#readState()
      if (view.phase === STOPPED) return await this.#network.fetch(view.head) ?? undefined
      if (view.round !== this.#roundNumber) {
        this.#roundNumber = view.round
        this.#store.prune([view.head, view.best, me.digest])
      }
      if (!this.#task.merges) await this.#network.publish('status', encodeTrainOnlyCapacity(Number(view.round)))
      if (me.status === IDLE) await (await this.#membership.contract.ready()).wait()
      if (view.phase === COLLECTING) {
        if (!contains(view.submitted, me)) await this.#train(view)
      } else if (this.#task.merges && contains(view.roster, me)) {
        await this.#merge(view)
      }
    })
  }

  /** Say that this member has the final model, and serve it until all connected members have it too. */
  async linger () {
    const deadline = performance.now() + LINGER_MS
    let { view } = await this.#readState()
    const lacksFinalModel = (/** @type {Member} */ member) => {
      return !contains(view.reported, member) && this.#finalModels.get(member.account) !== view.head
    }
    do {
      await this.#network.publish('status', encodeFinalModel(Number(view.round), view.head))
      await sleep(POLL_INTERVAL_MS)
      // The founder, and its chain, may exit first.
      view = await this.#readState().then(state => state.view, () => view)
    } while (
      performance.now() < deadline &&
      view.members.some(member => this.#network.isConnected(member.account) && lacksFinalModel(member))
    )
  }

  async #readState () {
    /** @type {View} */
    const view = (await this.#membership.contract.state()).toObject(true)
    const members = view.members.filter(({ status, expires }) => [IDLE, ACTIVE].includes(status) && expires >= view.blockTimestamp)
    const me = members.find(({ account }) => account === this.#membership.wallet.address)
    if (me === undefined) throw new Refusal('The membership has ended.')
    this.#network.setMembers(members.filter(member => member !== me).map(({ account }) => account))
    return { view, me }
  }

  /** @param {View} view */
  async #train (view) {
    const head = await this.#network.fetch(view.head)
    if (head === null) return
    const digest = this.#store.addFile(withValues(head, this.#task.train(readValues(head))))
    await (await this.#membership.contract.submitUpdate(view.round, digest, this.#task.weight, 0, 0)).wait()
    console.log(`Submitted the update for round ${view.round}.`)
  }

  /** @param {View} view */
  async #merge (view) {
    if (this.#sealedRound?.inputs !== view.inputs) {
      this.#sealedRound = new SealedRound(this.#membership, this.#network, this.#store, view)
    }
    await this.#sealedRound.step()
    // Gossip can lose messages, so each step repeats them.
    for (const message of this.#sealedRound.messages.values()) {
      await this.#network.publish('round', message)
      await sleep(MESSAGE_INTERVAL_MS)
    }
  }
}
