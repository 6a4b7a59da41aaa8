// The loop that follows a swarm and verifies its merges.

import { open, rename, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { getBytes } from 'ethers'
import { verifyAttestations } from './attestations.js'
import { formatCid } from './files.js'
import { History } from './history.js'
import { fetchModel, verifyLayout } from './models.js'
import { connect } from './network.js'
import { Rejection } from './rejection.js'

const POLL_INTERVAL_MS = 250

export class Observer {
  /**
   * `report` receives an object for each result. Verified models are saved in the directory `modelDir`, if it is given.
   * `timeout` is the number of seconds for which the members are asked again for a model.
   */
  constructor ({ contract, node, report, modelDir, timeout }) {
    Object.assign(this, { contract, node, report, modelDir, timeout })
  }

  /** Verify the newest merge and all later ones until the swarm stops. Return whether all of them passed. */
  async follow () {
    const history = new History(this.contract.domain.salt)
    let allPassed = true
    for (let isFirstPoll = true; ; isFirstPoll = false) {
      let merges = []
      for await (const event of this.contract.readNewEvents()) {
        const merge = history.apply(event)
        // The members have already deleted the models of earlier merges.
        if (merge !== undefined) merges = isFirstPoll ? [merge] : [...merges, merge]
      }
      if (isFirstPoll) this.report({ event: 'following', account: this.contract.account.toLowerCase() })
      for (const merge of merges) allPassed = await this.#verifyMerge(merge) && allPassed
      if (history.stopped) return allPassed
      await sleep(POLL_INTERVAL_MS)
    }
  }

  async #verifyMerge (merge) {
    const { domain, config } = this.contract
    const cid = formatCid(getBytes(merge.merged), Number(config.size))
    const report = (event, details) => this.report({ event, round: Number(merge.round), cid, ...details })
    const path = this.modelDir && join(this.modelDir, `${cid}.safetensors`)
    const partial = path && await open(`${path}.partial`, 'w')
    try {
      const finalization = await this.contract.readFinalization(merge)
      const signers = verifyAttestations(domain, config, { ...merge, ...finalization })
      const model = await this.#fetchFromMembers(merge, partial, report)
      if (model === undefined) return false
      verifyLayout(model, finalization.slices, config.schema)
      if (path) await rename(`${path}.partial`, path)
      report('verified', { member: model.member.toLowerCase(), signers: signers.map(signer => signer.toLowerCase()) })
      return true
    } catch (error) {
      if (!(error instanceof Rejection)) throw error
      report('rejected-merge', { reason: error.message })
      return false
    } finally {
      await partial?.close()
      if (path) await rm(`${path}.partial`, { force: true })
    }
  }

  /** Ask the members in turn until one serves the model. A member that sent wrong data is not asked for it again. */
  async #fetchFromMembers (merge, file, report) {
    const { contract } = this
    const deadline = performance.now() + 1000 * this.timeout
    const skipped = new Set([contract.account])
    const failures = {}
    let writeError
    const write = (chunk, offset) => file?.write(chunk, 0, chunk.length, offset).catch(error => { throw (writeError = error) })
    for (;;) {
      const { headRound, members } = await contract.readState()
      const first = Number(merge.round) % members.length // Starting with another member each round spreads the load.
      for (const member of [...members.slice(first), ...members.slice(0, first)].filter(one => !skipped.has(one))) {
        try {
          const connection = await connect(this.node, member, await contract.readMultiaddrs(member))
          return { member, ...await fetchModel(connection, merge.merged, Number(contract.config.size), write) }
        } catch (error) {
          if (error === writeError) throw error
          failures[member.toLowerCase()] = error.message
          if (error instanceof Rejection) {
            skipped.add(member)
            report('rejected-download', { member: member.toLowerCase(), reason: error.message })
          }
        }
      }
      // Once the swarm has a newer head, no member is going to obtain this model.
      if (headRound !== merge.round || performance.now() > deadline) {
        report('unavailable', { failures })
        return undefined
      }
      await sleep(POLL_INTERVAL_MS)
    }
  }
}
