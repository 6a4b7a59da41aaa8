// @ts-check
// Requests to one member, as "Messages" in docs/reference/protocol/light-devices.md specifies them.

import { once } from 'node:events'
import { Agent, request } from 'node:http'
import { buffer } from 'node:stream/consumers'
import { connect } from 'node:tls'
import { readCertificateOwner } from '../member/certificate.js'

const VERSION = 1
const TIMEOUT_MS = 60_000
const FINAL_STATUSES = [400, 401, 403, 409]

/**
 * @typedef {{ address: string, endpoints: import('../member/ticket.js').Endpoint[] }} Server
 * @typedef {{ cert: string, key: string | Buffer }} Certificate
 * @typedef {{ head: any, payload: Buffer }} Message
 */

/** A refusal that another member would repeat. Any other error means that the device should try another member. */
export class Refusal extends Error {
  /**
   * @param {number} status
   * @param {{ problem: string, hint: string }} texts
   */
  constructor (status, { problem, hint }) {
    super(`${problem} ${hint}`)
    this.status = status
  }
}

/** @param {Buffer} body */
function parseMessage (body) {
  const end = body.indexOf('\n')
  if (end < 0) throw new Error('The answer has no line feed.')
  return { head: JSON.parse(body.toString('utf8', 0, end)), payload: body.subarray(end + 1) }
}

/**
 * Return a socket to the first endpoint at which the server proves its key.
 * @param {Server} server
 * @param {Certificate} certificate
 */
async function openSocket (server, certificate) {
  const failures = []
  for (const endpoint of server.endpoints) {
    const socket = connect({ ...endpoint, ...certificate, ALPNProtocols: ['http/1.1'], minVersion: 'TLSv1.3', rejectUnauthorized: false })
    socket.setTimeout(TIMEOUT_MS, () => socket.destroy(new Error('The member does not answer.')))
    try {
      await once(socket, 'secureConnect')
      if (await readCertificateOwner(socket.getPeerCertificate().raw) === server.address) return socket
      throw new Error('The server has another key.')
    } catch (error) {
      socket.destroy()
      failures.push(`${endpoint.host} port ${endpoint.port}: ${error}`)
    }
  }
  throw new Error(failures.join('; '))
}

export class Connection {
  #agent = new Agent({ keepAlive: true, maxSockets: 1 })
  #socket

  /**
   * @param {Server} server
   * @param {import('node:tls').TLSSocket} socket
   */
  constructor (server, socket) {
    this.server = server
    this.#socket = socket
    this.#agent.createConnection = () => socket
  }

  /**
   * @param {Server} server
   * @param {Certificate} certificate
   */
  static async open (server, certificate) {
    return new Connection(server, await openSocket(server, certificate))
  }

  /**
   * @param {string} route
   * @param {object} head
   * @param {Uint8Array} payload
   * @returns {Promise<Message>}
   */
  async ask (route, head, payload = new Uint8Array()) {
    if (this.#socket.destroyed) throw new Error('The member has closed the connection.')
    const body = Buffer.concat([Buffer.from(JSON.stringify({ version: VERSION, ...head }) + '\n'), payload])
    const [response] = await once(request({ agent: this.#agent, method: 'POST', path: `/device/${route}` }).end(body), 'response')
    const answer = await buffer(response)
    if (response.statusCode === 200) return parseMessage(answer)
    if (FINAL_STATUSES.includes(response.statusCode)) throw new Refusal(response.statusCode, parseMessage(answer).head)
    throw new Error(`The member has answered with the status ${response.statusCode}.`)
  }

  close () {
    this.#socket.destroy()
  }
}
