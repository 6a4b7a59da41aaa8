// @ts-check
// Tickets, as "Tickets" in docs/reference/protocol/joining.md specifies them.

import { createHmac } from 'node:crypto'
import { computeAddress, getBytes, hexlify } from 'ethers'
import { base32 } from 'multiformats/bases/base32'
import { sha256 } from '../observer/files.js'

const APP_TICKET_VERSION = 130
const RELAY_FLAG = 64
const HEADER_BYTES = 52
const CHECKSUM_BYTES = 4

/**
 * @typedef {{ host: string, port: number }} Endpoint
 * @typedef {{ secret: Buffer, founder: string, endpoints: Endpoint[] }} Ticket
 */

/**
 * Parse a ticket for an app or a device. Its relays are skipped.
 * @param {string} text
 * @param {number} version
 * @returns {Ticket}
 */
export function parseTicket (text, version = APP_TICKET_VERSION) {
  const folder = text.slice(0, text.lastIndexOf('-'))
  const bytes = Buffer.from(base32.baseDecode(text.slice(folder.length + 1)))
  const body = bytes.subarray(0, -CHECKSUM_BYTES)
  const checksum = sha256(Buffer.concat([Buffer.from(folder), body])).subarray(0, CHECKSUM_BYTES)
  if (!checksum.equals(bytes.subarray(-CHECKSUM_BYTES))) throw new Error('The ticket is incomplete or mistyped.')
  if ((body[0] & ~RELAY_FLAG) !== version) throw new Error('The ticket is not for an app or a device.')

  let offset = HEADER_BYTES
  const relayCount = body[0] & RELAY_FLAG ? body[offset++] : 0
  for (let relay = 0; relay < relayCount; relay++) offset += 2 + body.readUInt16BE(offset)
  const endpoints = parseEndpoints(body.subarray(offset))
  if (endpoints.length === 0) throw new Error("The ticket lacks the founder's address.")
  return { secret: body.subarray(1, 17), founder: computeAddress(hexlify(body.subarray(17, 50))), endpoints }
}

/**
 * @param {Buffer} bytes
 * @returns {Endpoint[]}
 */
export function parseEndpoints (bytes) {
  const endpoints = []
  for (let offset = 0; offset < bytes.length;) {
    const hostEnd = offset + 1 + bytes[offset]
    endpoints.push({ host: bytes.toString('utf8', offset + 1, hostEnd), port: bytes.readUInt16BE(hostEnd) })
    offset = hostEnd + 2
  }
  return endpoints
}

/**
 * Return the proof that the key with this address holds the ticket with this secret.
 * @param {Uint8Array} secret
 * @param {string} address
 */
export function computeProof (secret, address) {
  return createHmac('sha256', secret).update('swarmp2p ticket').update(getBytes(address)).digest('hex')
}
