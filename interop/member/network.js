// @ts-check
// The member's connections, downloads and gossip, as docs/reference/protocol/network.md specifies them.

import { createServer } from 'node:http'
import { privateKeyFromRaw } from '@libp2p/crypto/keys'
import { gossipsub } from '@libp2p/gossipsub'
import { identify } from '@libp2p/identify'
import { noise } from '@libp2p/noise'
import { tcp } from '@libp2p/tcp'
import { yamux } from '@libp2p/yamux'
import { getBytes, toUtf8String } from 'ethers'
import { createLibp2p } from 'libp2p'
import { fetchModel } from '../observer/models.js'
import { connect, wrapStream } from '../observer/network.js'

const TOPICS = ['round', 'status']

/** @param {string} secret */
function createNode (secret) {
  return createLibp2p({
    privateKey: privateKeyFromRaw(getBytes(secret)),
    transports: [tcp()],
    connectionEncrypters: [noise()],
    streamMuxers: [yamux()],
    // Members need not answer libp2p's ping.
    connectionMonitor: { enabled: false },
    services: { identify: identify(), pubsub: gossipsub({ allowPublishToZeroTopicPeers: true }) }
  })
}

/** A libp2p node that dials the other members and does not listen, so nobody else can connect to it. */
export class Network {
  #node
  #membership
  #store
  #topicPrefix
  /** @type {Map<string, Awaited<ReturnType<typeof connect>>>} */
  #connections = new Map()
  /** @type {Set<string>} */
  #dialing = new Set()

  /**
   * @param {import('./joining.js').Membership} membership
   * @param {import('./store.js').Store} store
   */
  static async start (membership, store) {
    const node = await createNode(membership.wallet.privateKey)
    const server = createServer((request, response) => store.serve(request, response))
    await node.handle('/http/1.1', stream => { server.emit('connection', wrapStream(stream)) })
    return new Network(node, membership, store)
  }

  /**
   * @param {Awaited<ReturnType<typeof createNode>>} node
   * @param {import('./joining.js').Membership} membership
   * @param {import('./store.js').Store} store
   */
  constructor (node, membership, store) {
    this.#node = node
    this.#membership = membership
    this.#store = store
    const { id, contract } = membership.terms.chain
    this.#topicPrefix = `/swarmp2p/1/${id}/${contract.toLowerCase()}/`
    for (const topic of TOPICS) node.services.pubsub.subscribe(this.#topicPrefix + topic)
  }

  /** @param {string} account */
  isConnected (account) {
    return this.#connections.get(account)?.status === 'open'
  }

  /**
   * Start to dial those of the members that are not connected, and hang up on everybody else.
   * @param {string[]} accounts
   */
  setMembers (accounts) {
    for (const [account, connection] of this.#connections) {
      if (accounts.includes(account)) continue
      connection.abort(new Error('The membership has ended.'))
      this.#connections.delete(account)
    }
    for (const account of accounts) {
      if (this.isConnected(account) || this.#dialing.has(account)) continue
      this.#dialing.add(account)
      // A member that is offline, or does not know this one yet, is dialed again at the next call.
      this.#dial(account).catch(() => {}).finally(() => this.#dialing.delete(account))
    }
  }

  /** @param {string} account */
  async #dial (account) {
    const multiaddrs = toUtf8String(await this.#membership.contract.addressesOf(account)).split('\n').filter(Boolean)
    this.#connections.set(account, await connect(this.#node, account, multiaddrs))
  }

  /**
   * Return a model or an update from the store or from any member, or null if no member has served it correctly.
   * @param {string} digest
   */
  async fetch (digest) {
    const stored = this.#store.read(digest)
    if (stored !== null) return stored
    const data = Buffer.alloc(Number(this.#membership.config.size))
    const write = (/** @type {Buffer} */ chunk, /** @type {number} */ offset) => chunk.copy(data, offset)
    for (const connection of this.#connections.values()) {
      const isVerified = await fetchModel(connection, digest, data.length, write).then(() => true, () => false)
      if (isVerified) {
        this.#store.addFile(data)
        return data
      }
    }
    return null
  }

  /**
   * @param {string} topic
   * @param {Uint8Array} message
   */
  async publish (topic, message) {
    await this.#node.services.pubsub.publish(this.#topicPrefix + topic, message)
  }

  /**
   * Call `receive` with the author's public key and the bytes of each message on a topic.
   * @param {string} topic
   * @param {(author: Uint8Array, message: Uint8Array) => void} receive
   */
  subscribe (topic, receive) {
    this.#node.services.pubsub.addEventListener('message', ({ detail }) => {
      if (detail.topic === this.#topicPrefix + topic && detail.type === 'signed' && detail.key.type === 'secp256k1') {
        receive(detail.key.raw, detail.data)
      }
    })
  }

  async stop () {
    await this.#node.stop()
  }
}
