// @ts-check
// The weighted mean of float32 models, as section 8 of docs/reference/protocol.md specifies it.

import { hexlify } from 'ethers'
import { CHUNK_BYTES, sha256 } from '../observer/files.js'
import { Refusal } from './founder.js'

const HEADER_LENGTH_BYTES = 8

/** @param {Buffer} file */
function headerOf (file) {
  return file.subarray(0, HEADER_LENGTH_BYTES + Number(file.readBigUInt64LE()))
}

/**
 * Throw an error unless all tensors in a safetensors header have the dtype F32.
 * @param {Buffer} header
 */
export function requireFloat32 (header) {
  for (const [name, { dtype }] of Object.entries(JSON.parse(header.toString('utf8', HEADER_LENGTH_BYTES)))) {
    if (name !== '__metadata__' && dtype !== 'F32') throw new Refusal(`This member supports only F32, but ${name} is ${dtype}.`)
  }
}

/**
 * Return a copy of the values of all tensors, in file order.
 * @param {Buffer} file
 */
export function readValues (file) {
  return new Float32Array(new Uint8Array(file.subarray(headerOf(file).length)).buffer)
}

/**
 * Return a file with the header of `template` and these values.
 * @param {Buffer} template
 * @param {Float32Array} values
 */
export function withValues (template, values) {
  return Buffer.concat([headerOf(template), new Uint8Array(values.buffer)])
}

/**
 * Return the index of the first chunk that makes an update invalid, or null if the update is valid.
 * @param {Buffer} update
 * @param {string} schema The hash of the swarm's header.
 * @param {number} maxAbs
 */
export function findInvalidChunk (update, schema, maxAbs) {
  const header = headerOf(update)
  if (hexlify(sha256(header)) !== schema) return 0
  const index = readValues(update).findIndex(value => !(Math.abs(value) <= maxAbs))
  return index === -1 ? null : Math.floor((header.length + index * Float32Array.BYTES_PER_ELEMENT) / CHUNK_BYTES)
}

/**
 * Return the weighted mean of updates, which must be in ascending order of their authors' addresses.
 * @param {{ values: Float32Array, weight: number }[]} updates
 */
export function weightedMean (updates) {
  const total = updates.reduce((sum, { weight }) => sum + weight, 0)
  // Starting from +0 keeps negative zeros out of the result. The array rounds each sum to float32.
  const mean = new Float32Array(updates[0].values.length)
  for (const { values, weight } of updates) {
    const share = Math.fround(weight / total)
    for (let index = 0; index < mean.length; index++) mean[index] += Math.fround(share * values[index])
  }
  return mean
}
