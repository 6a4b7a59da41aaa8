// @ts-check
// Requests to the founder, as "Ticket requests" in docs/reference/protocol/joining.md specifies them.

import { once } from 'node:events'
import { Agent, request } from 'node:http'
import { connect } from 'node:tls'
import { readCertificateOwner } from './certificate.js'

const TIMEOUT_MS = 10_000
const MAX_RESPONSE_BYTES = 16 * 2 ** 20
const REFUSAL_STATUSES = [400, 403]

/** An error that means that repeating the request would not help. */
export class Refusal extends Error {}

/** A client that sends nothing to an endpoint until the endpoint has proven that it holds the founder's key. */
export class FounderClient {
  #ticket
  #credentials
  #agent = new Agent({ keepAlive: true })

  /**
   * @param {import('./ticket.js').Ticket} ticket
   * @param {{ cert: string, key: string | Buffer }} credentials
   */
  constructor (ticket, credentials) {
    this.#ticket = ticket
    this.#credentials = credentials
    Object.assign(this.#agent, {
      createConnection: (/** @type {object} */ _, /** @type {(error: unknown, socket?: object) => void} */ done) => {
        this.#connect().then(socket => done(null, socket), done)
      }
    })
  }

  async #connect () {
    const failures = []
    for (const endpoint of this.#ticket.endpoints) {
      // No authority signs the certificate, so it is checked below instead.
      const socket = connect({ ...endpoint, ...this.#credentials, ALPNProtocols: ['http/1.1'], rejectUnauthorized: false })
      try {
        await once(socket, 'secureConnect', { signal: AbortSignal.timeout(TIMEOUT_MS) })
        socket.on('error', () => {}) // The request reports the error.
        const owner = await readCertificateOwner(socket.getPeerCertificate().raw)
        if (owner !== this.#ticket.founder) throw new Error(`The server holds the key ${owner}, not the founder's.`)
        return socket
      } catch (error) {
        socket.destroy()
        failures.push(`${endpoint.host}:${endpoint.port}: ${error}`)
      }
    }
    throw new Error(`Cannot reach the founder. ${failures.join(' ')}`)
  }

  /**
   * Post a JSON value, and return the response's body.
   * @param {string} path
   * @param {unknown} value
   * @param {Record<string, string>} headers
   */
  async post (path, value, headers = {}) {
    const signal = AbortSignal.timeout(TIMEOUT_MS * (this.#ticket.endpoints.length + 1))
    const sent = request({ agent: this.#agent, method: 'POST', path, headers, signal })
    sent.on('error', () => {}) // An error after the response's head also ends the loop over its body.
    const [response] = await once(sent.end(JSON.stringify(value)), 'response')
    const pieces = []
    let size = 0
    for await (const piece of response) {
      size += piece.length
      if (size > MAX_RESPONSE_BYTES) throw new Refusal("The founder's response is too large.")
      pieces.push(piece)
    }
    const body = Buffer.concat(pieces)
    if (response.statusCode === 200) return body
    const ErrorClass = REFUSAL_STATUSES.includes(response.statusCode) ? Refusal : Error
    throw new ErrorClass(`The founder answered ${path} with the status ${response.statusCode}: ${body.subarray(0, 500)}`)
  }
}
