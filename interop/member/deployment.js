// @ts-check
// The check that the contract follows from the terms ("Check the contract" in docs/reference/protocol/joining.md).

import { readFileSync } from 'node:fs'
import { Interface, ZeroAddress, concat, hexlify } from 'ethers'
import { CID } from 'multiformats/cid'
import { sha256 } from '../observer/files.js'
import { Refusal } from './founder.js'
import { readMaxRounds } from './terms.js'

const RELEASED_CONTRACT = new URL('../../swarmp2p/control/chain/abi/3/Swarm.json', import.meta.url)
const { abi, bytecode } = JSON.parse(readFileSync(RELEASED_CONTRACT, 'utf8'))
const WORD_DIGITS = 64

/** @param {string} text */
function digestOfCid (text) {
  return hexlify(CID.parse(text).multihash.digest)
}

/** @param {string} purpose */
function digestOfPurpose (purpose) {
  try {
    return digestOfCid(purpose)
  } catch {
    return hexlify(sha256(purpose))
  }
}

/**
 * Return the contract's `Config` for terms without a codec or rewards.
 * @param {import('./terms.js').Terms} terms
 * @param {string} manifest
 */
function deriveConfig (terms, manifest) {
  const { model, members, rounds, timing, merge } = terms
  return {
    genesis: digestOfCid(model.genesis),
    size: model.size,
    schema: model.schema,
    updateSize: model.size,
    updateSchema: model.schema,
    rule: hexlify(sha256(merge.rule)),
    purpose: digestOfPurpose(terms.purpose),
    manifest,
    initialMembers: members.initial,
    f: members.colluders,
    kMax: rounds.leaders,
    minUpdates: rounds.min_updates,
    fracBps: Math.round(rounds.fraction * 1e4),
    collectTimeout: timing.collect_timeout,
    grace: timing.offline_grace ?? timing.grace,
    mergeTimeout: timing.merge_timeout,
    maxMissed: rounds.max_missed,
    maxRounds: readMaxRounds(terms),
    patience: rounds.patience,
    abandonAfter: timing.abandon_after,
    kInvite: members.invite_signatures,
    treasury: ZeroAddress,
    minStake: 0,
    maskGroup: 0,
    founders: members.founders
  }
}

/**
 * Return the input of the transaction that creates the swarm's contract.
 * @param {import('./terms.js').Terms} terms
 * @param {string} manifest
 * @param {string} random The 32 bytes that the founder may choose.
 */
export function encodeDeployment (terms, manifest, random) {
  return concat([bytecode, new Interface(abi).encodeDeploy([deriveConfig(terms, manifest), random])])
}

/**
 * Check that the swarm's contract was created from the released code and the terms.
 * @param {Pick<import('ethers').JsonRpcApiProvider, 'send'>} provider
 * @param {import('./terms.js').Terms} terms
 * @param {string} manifest The result of `verifyTerms`.
 */
export async function verifyDeployment (provider, terms, manifest) {
  const { id, contract, transaction } = terms.chain
  if (Number(await provider.send('eth_chainId', [])) !== id) throw new Refusal('The node serves another chain.')
  const receipt = await provider.send('eth_getTransactionReceipt', [transaction])
  if (receipt?.status !== '0x1' || receipt.contractAddress?.toLowerCase() !== contract.toLowerCase()) {
    throw new Refusal("The transaction in the terms did not create the swarm's contract.")
  }
  const { input } = await provider.send('eth_getTransactionByHash', [transaction])
  const random = input.slice(bytecode.length + WORD_DIGITS, bytecode.length + 2 * WORD_DIGITS) // The second argument.
  if (input !== encodeDeployment(terms, manifest, `0x${random.padEnd(WORD_DIGITS, '0')}`)) {
    throw new Refusal('The contract has other code than the released one, or other settings than the terms.')
  }
}
