// @ts-check
// A light device's pass, downloads and uploads, as docs/reference/protocol/light-devices.md specifies them.

import { hash, randomBytes } from 'node:crypto'
import { existsSync, readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { computeAddress, hexlify } from 'ethers'
import { createCertificate } from '../member/certificate.js'
import { parseEndpoints, parseTicket } from '../member/ticket.js'
import { Connection, Refusal } from './connection.js'

const TICKET_VERSION = 131
const PIECE_BYTES = 256 * 1024
const EMPTY = Buffer.alloc(0)

/**
 * @typedef {import('./connection.js').Server} Server
 * @typedef {{ id: string, start: string, rows: number }} Upload
 * @typedef {{ secret: string, servers: string[], sequence: number, pass?: object, gateway?: string, partial?: string, upload?: Upload }} State
 */

/**
 * @param {string} text
 * @returns {Server}
 */
function parseServer (text) {
  const bytes = Buffer.from(text, 'hex')
  return { address: computeAddress(hexlify(bytes.subarray(0, 33))), endpoints: parseEndpoints(bytes.subarray(33)) }
}

export class Device {
  #home
  #ticket
  /** @type {Server} */
  #founder
  /** @type {State} */
  #state
  #certificate

  /**
   * @param {string} home
   * @param {string} ticket
   */
  constructor (home, ticket) {
    this.#home = home
    this.#ticket = parseTicket(ticket, TICKET_VERSION)
    this.#founder = { address: this.#ticket.founder, endpoints: this.#ticket.endpoints }
    const stored = this.#read('state.json')
    this.#state = stored.length > 0 ? JSON.parse(stored.toString()) : { secret: hexlify(randomBytes(32)), servers: [], sequence: 0 }
    this.#save({}) // The first request binds the ticket to the key.
    this.#certificate = createCertificate(this.#state.secret)
  }

  /** @param {string} name */
  #read (name) {
    return existsSync(join(this.#home, name)) ? readFileSync(join(this.#home, name)) : EMPTY
  }

  /**
   * @param {string} name
   * @param {string | Buffer} content
   */
  #write (name, content) {
    writeFileSync(join(this.#home, 'temporary'), content, { mode: 0o600, flush: true })
    renameSync(join(this.#home, 'temporary'), join(this.#home, name))
  }

  /** @param {Partial<State>} changes */
  #save (changes) {
    this.#write('state.json', JSON.stringify(Object.assign(this.#state, changes)))
  }

  /** Return the device's own gateway, then the other members, and the ticket's endpoints last. */
  #listServers () {
    const servers = [...this.#state.servers.map(parseServer), this.#founder]
    const isOwn = (/** @type {Server} */ server) => Number(server.address === this.#state.gateway)
    return servers.toSorted((first, second) => isOwn(second) - isOwn(first))
  }

  /**
   * @template Result
   * @param {Server[]} servers
   * @param {(connection: Connection) => Promise<Result>} exchange
   */
  async #tryServers (servers, exchange) {
    const failures = []
    for (const server of servers) {
      let connection
      try {
        connection = await Connection.open(server, await this.#certificate)
        return await exchange(connection)
      } catch (error) {
        if (error instanceof Refusal) throw error
        failures.push(String(error))
      } finally {
        connection?.close()
      }
    }
    throw new Error(`No member has served this device. ${failures.join(' ')}`)
  }

  /**
   * @param {Connection} connection
   * @param {string} route
   * @param {object} head
   * @param {Buffer} [payload]
   */
  async #ask (connection, route, head, payload) {
    const answer = await connection.ask(route, { pass: this.#state.pass, ...head }, payload)
    if (answer.head.servers.length > 0) this.#save({ servers: answer.head.servers })
    return answer
  }

  async #fetchPass () {
    const secret = this.#ticket.secret.toString('hex')
    const { head } = await this.#tryServers([this.#founder], connection => this.#ask(connection, 'pass', { secret }))
    this.#save({ pass: head.pass })
  }

  /**
   * Run an exchange with a valid pass at the first member that serves it.
   * @template Result
   * @param {(connection: Connection) => Promise<Result>} exchange
   */
  async #exchange (exchange) {
    if (this.#state.pass === undefined) await this.#fetchPass()
    try {
      return await this.#tryServers(this.#listServers(), exchange)
    } catch (error) {
      if (!(error instanceof Refusal && error.status === 401)) throw error
    }
    await this.#fetchPass()
    return await this.#tryServers(this.#listServers(), exchange)
  }

  /**
   * Bring model.safetensors up to date, and return its content and the last answer's fields.
   * @param {string} route
   * @param {object} fields
   */
  async download (route, fields = {}) {
    const head = await this.#exchange(connection => this.#downloadFrom(connection, route, fields))
    if (head.should_renew) await this.#fetchPass().catch(console.warn)
    return { head, model: this.#read('model.safetensors') }
  }

  /**
   * @param {Connection} connection
   * @param {string} route
   * @param {object} fields
   */
  async #downloadFrom (connection, route, fields) {
    let held = this.#read(this.#state.partial ? 'partial' : 'model.safetensors')
    let id = this.#state.partial ?? (held.length > 0 ? hash('sha256', held) : '')
    while (true) {
      const { head, payload } = await this.#ask(connection, route, { ...fields, id, at: held.length })
      held = Buffer.concat([held.subarray(0, head.at), payload])
      id = head.id
      if (held.length >= head.size) {
        this.#save({ partial: undefined })
        rmSync(join(this.#home, 'partial'), { force: true })
        if (hash('sha256', held) !== id) throw new Error('The model has arrived damaged.')
        this.#write('model.safetensors', held)
        return head
      }
      if (payload.length === 0) throw new Error('The piece is empty.')
      this.#write('partial', held)
      this.#save({ partial: id })
    }
  }

  /**
   * Store a difference from the model with the ID `start` until a gateway has it.
   * @param {Buffer} difference
   * @param {string} start
   * @param {number} rows
   */
  keepDifference (difference, start, rows) {
    this.#write('difference', difference)
    this.#save({ upload: { id: hash('sha256', difference), start, rows } })
  }

  /** Upload any stored difference. */
  async upload () {
    if (this.#state.upload === undefined) return
    try {
      await this.#exchange(connection => this.#uploadTo(connection))
    } catch (error) {
      if (!(error instanceof Refusal && [400, 409].includes(error.status))) throw error
      console.warn(`Discarding the difference: ${error.message}`)
    }
    this.#save({ upload: undefined })
  }

  /** @param {Connection} connection */
  async #uploadTo (connection) {
    const gateway = connection.server.address
    const hasMoved = this.#state.gateway !== undefined && this.#state.gateway !== gateway
    this.#save({ gateway, sequence: this.#state.sequence + Number(hasMoved) })
    const difference = this.#read('difference')
    for (let at = 0; at < difference.length;) {
      const fields = { ...this.#state.upload, sequence: this.#state.sequence, at }
      const { head } = await this.#ask(connection, 'upload', fields, difference.subarray(at, at + PIECE_BYTES))
      if (head.at <= at) throw new Error('The gateway has discarded the first part of the upload.')
      at = head.at
    }
  }
}
