// Verification of the signatures on a merged model, without relying on the contract's verdict.

import { Signature, TypedDataEncoder, concat, dataLength, dataSlice, keccak256, recoverAddress } from 'ethers'
import { countChunks } from './files.js'
import { Rejection } from './rejection.js'

const TYPES = {
  Attestation: [
    { name: 'round', type: 'uint32' },
    { name: 'inputs', type: 'bytes32' },
    { name: 'excluded', type: 'uint256' },
    { name: 'merged', type: 'bytes32' },
    { name: 'slices', type: 'bytes32' },
    { name: 'mask', type: 'uint256' }
  ]
}
const CURVE_ORDER = 0xfffffffffffffffffffffffffffffffebaaedce6af48a03bbfd25e8cd0364141n

/** Return the EIP-712 hash that a signer of the slices in `mask` signs. */
export function hashAttestation (domain, { round, inputs, excluded, merged, slices, mask }) {
  const attestation = { round, inputs, excluded, merged, slices: keccak256(concat(slices)), mask }
  return TypedDataEncoder.hash(domain, TYPES, attestation)
}

/** Return the address that signed `hash`, or null if the signature is malformed. */
export function recoverSigner (hash, signature) {
  // ethers also accepts compact signatures and other values of v, which the protocol does not.
  if (dataLength(signature) !== 65) return null
  const [s, v] = [BigInt(dataSlice(signature, 32, 64)), BigInt(dataSlice(signature, 64))]
  if (s > CURVE_ORDER / 2n || (v !== 27n && v !== 28n)) return null
  try {
    return recoverAddress(hash, Signature.from(signature))
  } catch {
    return null
  }
}

/**
 * Check that a quorum of members has signed every slice of a merged model, and return the signers' addresses.
 *
 * `merge` holds the arguments of the `finalize` call, the round's `inputs` and `roster`, and the `timestamp` and the
 * `members` at the time of the call. `config` is the contract's configuration.
 */
export function verifyAttestations (domain, config, merge) {
  const rosterSize = merge.roster.toString(2).replaceAll('0', '').length
  const sliceCount = Math.min(Number(config.kMax), rosterSize, countChunks(Number(config.size)))
  if (merge.slices.length !== sliceCount) {
    throw new Rejection(`The merge has ${merge.slices.length} slices instead of ${sliceCount}.`)
  }
  const quorum = Number(config.f) + 1
  const masks = new Map()
  for (const { mask, signature } of merge.signatures) {
    const signer = recoverSigner(hashAttestation(domain, { ...merge, mask }), signature)
    if (signer === null) throw new Rejection('A signature is malformed.')
    const member = merge.members.get(signer)
    if (member === undefined) throw new Rejection(`The signer ${signer} is not a member.`)
    if (member.maxWeight === 0n) throw new Rejection(`The signer ${signer} is only an observer.`)
    if (member.expires < merge.timestamp) throw new Rejection(`The membership of the signer ${signer} had expired.`)
    if (masks.has(signer)) throw new Rejection(`The member ${signer} signed twice.`)
    masks.set(signer, mask)
  }
  for (const slice of merge.slices.keys()) {
    const count = [...masks.values()].filter(mask => mask >> BigInt(slice) & 1n).length
    if (count < quorum) throw new Rejection(`Slice ${slice} has ${count} of the ${quorum} signatures that it needs.`)
  }
  return [...masks.keys()]
}
