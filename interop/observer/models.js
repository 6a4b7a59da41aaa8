// The download of a model from one member, with verification of every byte.

import { hexlify } from 'ethers'
import { CHUNK_BYTES, HASH_BYTES, countChunks, digestFile, digestSlices, selectLeaves, sha256 } from './files.js'
import { get } from './network.js'
import { Rejection } from './rejection.js'

const CHUNKS_PER_REQUEST = 8
const HEADER_LENGTH_BYTES = 8
const MAX_HEADER_BYTES = 16 * 2 ** 20

/**
 * Fetch the model with this digest and size, and return its leaf list and its safetensors header.
 *
 * `write` receives each chunk and its byte offset, once the chunk is verified.
 */
export async function fetchModel (connection, digest, size, write) {
  const [path, chunkCount] = [`/swarmp2p/1/${digest.slice(2)}`, countChunks(size)]
  const leaves = await get(connection, `${path}/leaves`, {}, chunkCount * HASH_BYTES)
  if (leaves.length !== chunkCount * HASH_BYTES || hexlify(digestFile(leaves, size)) !== digest) {
    throw new Rejection("The chunk hashes do not match the model's CID.")
  }
  const headerPieces = []
  let headerBytes
  for (let index = 0; index < chunkCount;) {
    const count = Math.min(CHUNKS_PER_REQUEST, chunkCount - index)
    const range = { Range: `chunks=${index}-${index + count - 1}` }
    let rest = await get(connection, `${path}/chunks`, range, count * CHUNK_BYTES)
    do { // The response may end before the last requested chunk, but it must contain the first.
      const [chunk, offset] = [rest.subarray(0, CHUNK_BYTES), index * CHUNK_BYTES]
      if (!sha256(chunk).equals(selectLeaves(leaves, index))) {
        throw new Rejection(`Chunk ${index} does not match the model's CID.`)
      }
      headerBytes ??= Math.min(MAX_HEADER_BYTES, HEADER_LENGTH_BYTES + Number(chunk.readBigUInt64LE()))
      if (offset < headerBytes) headerPieces.push(chunk.subarray(0, headerBytes - offset))
      await write(chunk, offset)
      rest = rest.subarray(CHUNK_BYTES)
      index++
    } while (rest.length > 0)
  }
  return { leaves, header: Buffer.concat(headerPieces) }
}

/** Check that a fetched model has the attested slices and the swarm's schema. */
export function verifyLayout ({ leaves, header }, slices, schema) {
  if (digestSlices(leaves, slices.length).some((digest, slice) => hexlify(digest) !== slices[slice])) {
    throw new Rejection('The attested slices are not those of the model.')
  }
  if (hexlify(sha256(header)) !== schema) throw new Rejection("The model's header does not match the swarm's schema.")
}
