// Connections and content requests, as docs/reference/protocol/network.md specifies them.

import { once } from 'node:events'
import { request } from 'node:http'
import { Duplex } from 'node:stream'
import { privateKeyFromRaw } from '@libp2p/crypto/keys'
import { noise } from '@libp2p/noise'
import { peerIdFromString } from '@libp2p/peer-id'
import { tcp } from '@libp2p/tcp'
import { yamux } from '@libp2p/yamux'
import { multiaddr } from '@multiformats/multiaddr'
import { computeAddress, getBytes, hexlify } from 'ethers'
import { createLibp2p } from 'libp2p'
import { Rejection } from './rejection.js'

const DIAL_TIMEOUT_MS = 10_000
const REQUEST_TIMEOUT_MS = 60_000

/** Start a libp2p node that dials members and does not listen. */
export function startNode (secret) {
  return createLibp2p({
    privateKey: privateKeyFromRaw(getBytes(secret)),
    transports: [tcp()],
    connectionEncrypters: [noise()],
    streamMuxers: [yamux()]
  })
}

/** Connect to a member at the first of its multiaddrs that answers, or reuse the connection to it. */
export async function connect (node, account, multiaddrs) {
  let failure = new Error('The member has no network address.')
  for (const text of multiaddrs) {
    try {
      const { publicKey } = peerIdFromString(text.split('/p2p/').at(-1))
      if (publicKey?.type !== 'secp256k1' || computeAddress(hexlify(publicKey.raw)) !== account) {
        throw new Error(`The peer ID in ${text} does not belong to the member.`)
      }
      return await node.dial(multiaddr(text), { signal: AbortSignal.timeout(DIAL_TIMEOUT_MS) })
    } catch (error) {
      failure = error
    }
  }
  throw failure
}

/** Send a GET request on a new stream, and return the response's body, which may have up to `maxBytes` bytes. */
export async function get (connection, path, headers, maxBytes) {
  const signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS)
  const socket = wrapStream(await connection.newStream('/http/1.1', { signal }))
  try {
    const sent = request({ path, headers: { Host: 'swarmp2p', ...headers }, signal, createConnection: () => socket })
    sent.on('error', () => {}) // An error after the response's head also ends the loop over its body.
    const [response] = await once(sent.end(), 'response')
    if (![200, 206].includes(response.statusCode)) throw new Error(`The response has the status ${response.statusCode}.`)
    const pieces = []
    let size = 0
    for await (const piece of response) {
      size += piece.length
      if (size > maxBytes) throw new Rejection('The member sent more data than was requested.')
      pieces.push(piece)
    }
    return Buffer.concat(pieces)
  } finally {
    socket.destroy()
  }
}

/** Make a libp2p stream usable as a socket of Node's HTTP client. */
export function wrapStream (stream) {
  const socket = new Duplex({
    read () {},
    write (data, encoding, done) {
      try {
        stream.send(data)
        done()
      } catch (error) {
        done(error)
      }
    },
    destroy (error, done) {
      if (error) stream.abort(error)
      else stream.close().catch(reason => stream.abort(reason))
      done(error)
    }
  })
  stream.addEventListener('message', ({ data }) => socket.push(data.subarray()))
  stream.addEventListener('remoteCloseWrite', () => socket.push(null))
  stream.addEventListener('close', ({ error }) => error ? socket.destroy(error) : socket.push(null))
  return socket
}
