// @ts-check
// Messages, as "Messages" in docs/reference/protocol/network.md and section 7 of the specification define them.

import { randomInt } from 'node:crypto'
import { decode, encode } from 'cborg'
import { TypedDataEncoder, getBytes, hexlify, toBeArray } from 'ethers'
import { hashAttestation, recoverSigner } from '../observer/attestations.js'

export const UNAVAILABLE = 1
export const INVALID = 2
const STRICT_CBOR = { strict: true, allowIndefinite: false }

const CLAIM_TYPES = {
  Claim: [
    { name: 'round', type: 'uint32' },
    { name: 'inputs', type: 'bytes32' },
    { name: 'excluded', type: 'uint256' },
    { name: 'slice', type: 'uint8' },
    { name: 'digest', type: 'bytes32' }
  ]
}
const OBJECTION_TYPES = {
  Objection: [
    { name: 'round', type: 'uint32' },
    { name: 'inputs', type: 'bytes32' },
    { name: 'member', type: 'uint8' },
    { name: 'reason', type: 'uint8' },
    { name: 'chunk', type: 'uint32' }
  ]
}

/**
 * @typedef {Pick<import('./joining.js').Membership, 'wallet' | 'domain'>} Signer
 * @typedef {{ round: number, inputs: string }} Sealed
 * @typedef {Sealed & { member: number, reason: number, chunk: number }} Objection
 */

/**
 * @param {Signer} signer
 * @param {string} hash
 */
function sign (signer, hash) {
  return getBytes(signer.wallet.signingKey.sign(hash).serialized)
}

/**
 * @param {Signer} signer
 * @param {Sealed & { excluded: bigint, slice: number, digest: string }} claim
 */
export function encodeClaim (signer, claim) {
  const { round, inputs, excluded, slice, digest } = claim
  const signature = sign(signer, TypedDataEncoder.hash(signer.domain, CLAIM_TYPES, claim))
  return encode(['claim', round, getBytes(inputs), toBeArray(excluded), slice, getBytes(digest), signature])
}

/**
 * @param {Signer} signer
 * @param {Sealed & { excluded: bigint, merged: string, slices: string[], mask: number }} attestation
 */
export function encodeAttestation (signer, attestation) {
  const { round, inputs, excluded, merged, slices, mask } = attestation
  const signature = sign(signer, hashAttestation(signer.domain, attestation))
  const digests = slices.map(digest => getBytes(digest))
  return encode(['attest', round, getBytes(inputs), toBeArray(excluded), getBytes(merged), digests, mask, signature])
}

/**
 * @param {Signer} signer
 * @param {Objection} objection
 */
export function encodeObjection (signer, objection) {
  const { round, inputs, member, reason, chunk } = objection
  const signature = sign(signer, TypedDataEncoder.hash(signer.domain, OBJECTION_TYPES, objection))
  return encode(['object', round, getBytes(inputs), member, reason, chunk, signature])
}

/**
 * Return an objection that `author` has signed, or null for any other message.
 * @param {import('ethers').TypedDataDomain} domain
 * @param {string} author
 * @param {Uint8Array} message
 * @returns {Objection | null}
 */
export function decodeObjection (domain, author, message) {
  try {
    const [kind, round, inputs, member, reason, chunk, signature] = decode(message, STRICT_CBOR)
    if (kind !== 'object') return null
    const objection = { round, inputs: hexlify(inputs), member, reason, chunk }
    const hash = TypedDataEncoder.hash(domain, OBJECTION_TYPES, objection)
    return recoverSigner(hash, hexlify(signature)) === author ? objection : null
  } catch {
    return null
  }
}

const RUN = randomInt(2 ** 32)
let serial = 0

/**
 * @param {number} round
 * @param {unknown[]} part
 */
function encodeStatus (round, part) {
  return encode(['status', RUN, ++serial, round, part])
}

/**
 * Return the status that this member has the final model.
 * @param {number} round
 * @param {string} digest
 */
export function encodeFinalModel (round, digest) {
  return encodeStatus(round, ['final', getBytes(digest)])
}

/**
 * Return the digest of the final model that a status names, or null for any other message.
 * @param {Uint8Array} message
 * @returns {string | null}
 */
export function decodeFinalModel (message) {
  try {
    const [kind, , , , ...parts] = decode(message, STRICT_CBOR)
    return kind === 'status' ? hexlify(parts.find((/** @type {unknown[]} */ [name]) => name === 'final')[1]) : null
  } catch {
    return null
  }
}

/**
 * Return the status that this member only trains.
 * @param {number} round
 */
export function encodeTrainOnlyCapacity (round) {
  const capacity = [0, 0, 0, 0]
  return encodeStatus(round, ['capacity', round, capacity, capacity])
}
