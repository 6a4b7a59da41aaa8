// Digests and CIDs, as docs/reference/protocol/files.md specifies them.

import { createHash } from 'node:crypto'
import { base32 } from 'multiformats/bases/base32'

export const CHUNK_BYTES = 262144
export const HASH_BYTES = 32
const MAX_CHILDREN = 174
const CHUNK_CID_PREFIX = Buffer.from('01551220', 'hex')
const NODE_CID_PREFIX = Buffer.from('01701220', 'hex')

export function sha256 (data) {
  return createHash('sha256').update(data).digest()
}

export function countChunks (size) {
  return Math.max(1, Math.ceil(size / CHUNK_BYTES))
}

/** Return the text form of the CID of a file with this digest and size. */
export function formatCid (digest, size) {
  return base32.encode(Buffer.concat([size <= CHUNK_BYTES ? CHUNK_CID_PREFIX : NODE_CID_PREFIX, digest]))
}

/** Return the digest of a file, given its complete leaf list and its size. */
export function digestFile (leaves, size) {
  let level = Array.from({ length: countChunks(size) }, (_, index) => {
    const length = Math.min(CHUNK_BYTES, size - index * CHUNK_BYTES)
    return { cid: Buffer.concat([CHUNK_CID_PREFIX, selectLeaves(leaves, index)]), fileSize: length, treeSize: length }
  })
  while (level.length > 1) {
    const below = level
    level = []
    while (below.length > 0) level.push(buildNode(below.splice(0, MAX_CHILDREN)))
  }
  return level[0].cid.subarray(-HASH_BYTES)
}

/** Return the digests of a file's `count` slices. */
export function digestSlices (leaves, count) {
  const start = slice => Math.floor(slice * (leaves.length / HASH_BYTES) / count)
  return Array.from({ length: count }, (_, slice) => sha256(selectLeaves(leaves, start(slice), start(slice + 1))))
}

/** Return the hashes of the chunks from `first` up to, but not including, `end`. */
export function selectLeaves (leaves, first, end = first + 1) {
  return leaves.subarray(first * HASH_BYTES, end * HASH_BYTES)
}

function buildNode (children) {
  const sum = field => children.reduce((total, child) => total + child[field], 0)
  const links = children.map(({ cid, treeSize }) => [0x12, sized([0x0a, sized(cid), 0x12, 0x00, 0x18, varint(treeSize)])])
  const unixfs = [0x08, 0x02, 0x18, varint(sum('fileSize')), children.map(({ fileSize }) => [0x20, varint(fileSize)])]
  const node = Buffer.from([links, 0x0a, sized(unixfs)].flat(Infinity))
  return {
    cid: Buffer.concat([NODE_CID_PREFIX, sha256(node)]), fileSize: sum('fileSize'), treeSize: node.length + sum('treeSize')
  }
}

function sized (parts) {
  const bytes = [...parts].flat(Infinity)
  return [varint(bytes.length), bytes]
}

function varint (value) {
  return value < 0x80 ? [value] : [value % 0x80 + 0x80, ...varint(Math.floor(value / 0x80))]
}
