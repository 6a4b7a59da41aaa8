// @ts-check
// The member's files, and the server of "Requests by name" in docs/reference/protocol/network.md.

import { mkdirSync, readFileSync, readdirSync, renameSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { hexlify } from 'ethers'
import { CHUNK_BYTES, countChunks, digestFile, sha256 } from '../observer/files.js'

const MAX_CHUNKS_PER_REQUEST = 64

/**
 * Write a file that only its owner can read, so that a crash leaves either all of it or nothing.
 * @param {string} path
 * @param {string | Uint8Array} data
 */
export function writeDurably (path, data) {
  writeFileSync(`${path}.new`, data, { mode: 0o600, flush: true })
  renameSync(`${path}.new`, path)
}

/** @param {Buffer} data */
function listLeaves (data) {
  const chunkAt = (/** @type {number} */ index) => data.subarray(index * CHUNK_BYTES, (index + 1) * CHUNK_BYTES)
  return Buffer.concat(Array.from({ length: countChunks(data.length) }, (_, index) => sha256(chunkAt(index))))
}

/** A directory of models, updates and slices, each named by its digest. */
export class Store {
  #directory
  /** @type {Set<string>} The files that were added since the last call of `prune`. */
  #recent
  /** @type {Set<string>} */
  #older = new Set()

  /** @param {string} directory */
  constructor (directory) {
    mkdirSync(directory, { recursive: true })
    this.#directory = directory
    this.#recent = new Set(readdirSync(directory))
  }

  /** @param {string} digest */
  read (digest) {
    return this.#recent.has(digest) || this.#older.has(digest) ? readFileSync(join(this.#directory, digest)) : null
  }

  /**
   * Store a model or an update, and return its digest.
   * @param {Buffer} data
   */
  addFile (data) {
    return this.#add(hexlify(digestFile(listLeaves(data), data.length)), data)
  }

  /**
   * Store the `count` slices of a model, and return their digests.
   * @param {Buffer} model
   * @param {number} count
   */
  addSlices (model, count) {
    const start = (/** @type {number} */ slice) => Math.floor(slice * countChunks(model.length) / count) * CHUNK_BYTES
    const slices = Array.from({ length: count }, (_, slice) => model.subarray(start(slice), start(slice + 1)))
    return slices.map(data => this.#add(hexlify(sha256(listLeaves(data))), data))
  }

  /**
   * @param {string} digest
   * @param {Buffer} data
   */
  #add (digest, data) {
    writeDurably(join(this.#directory, digest), data)
    this.#recent.add(digest)
    this.#older.delete(digest)
    return digest
  }

  /**
   * Delete the files that were added before the previous call, except for those in `keep`.
   * @param {string[]} keep
   */
  prune (keep) {
    for (const digest of this.#older) {
      if (keep.includes(digest)) this.#recent.add(digest)
      else rmSync(join(this.#directory, digest))
    }
    this.#older = this.#recent
    this.#recent = new Set()
  }

  /**
   * Answer a member's request for the leaf list, the bitmap or the chunks of a file.
   * @param {import('node:http').IncomingMessage} request
   * @param {import('node:http').ServerResponse} response
   */
  serve (request, response) {
    const reply = (/** @type {number} */ status, headers = {}, /** @type {Uint8Array} */ body = Buffer.alloc(0)) => {
      response.writeHead(status, { ...headers, 'Content-Length': body.length }).end(body)
    }
    const [, name, kind] = request.url?.match(/^\/swarmp2p\/1\/([0-9a-f]{64})\/(leaves|held|chunks)$/) ?? []
    if (name === undefined) return reply(400)
    const data = this.read(`0x${name}`)
    if (data === null) return reply(404)
    const count = countChunks(data.length)
    if (kind === 'leaves') return reply(200, { 'Swarmp2p-Chunks': count }, listLeaves(data))
    if (kind === 'held') {
      const bitmap = Uint8Array.from({ length: Math.ceil(count / 8) }, (_, byte) => 2 ** Math.min(8, count - 8 * byte) - 1)
      return reply(200, { 'Swarmp2p-Chunks': count }, bitmap)
    }
    const [, first, wanted] = request.headers.range?.match(/^chunks=(\d+)-(\d+)$/)?.map(Number) ?? []
    if (!(first <= wanted && wanted - first < MAX_CHUNKS_PER_REQUEST)) return reply(400)
    if (first >= count) return reply(404)
    const last = Math.min(wanted, count - 1)
    const chunks = data.subarray(first * CHUNK_BYTES, (last + 1) * CHUNK_BYTES)
    reply(206, { 'Content-Range': `chunks ${first}-${last}/${count}` }, chunks)
  }
}
