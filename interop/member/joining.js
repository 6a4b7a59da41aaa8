// @ts-check
// The steps from a ticket to a membership, as docs/reference/protocol/joining.md specifies them.

import { existsSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { Contract, JsonRpcApiProvider, Wallet, hexlify, randomBytes } from 'ethers'
import { parse } from 'smol-toml'
import { ABI } from '../observer/contract.js'
import { sha256 } from '../observer/files.js'
import { createCertificate } from './certificate.js'
import { verifyDeployment } from './deployment.js'
import { FounderClient, Refusal } from './founder.js'
import { requireFloat32 } from './merge.js'
import { writeDurably } from './store.js'
import { verifyTerms } from './terms.js'
import { computeProof } from './ticket.js'

const MEMBER_ABI = [
  ...ABI,
  'function ready()',
  'function submitUpdate(uint32 round, bytes32 digest, uint32 weight, int64 metric, uint8 flags)'
]

/**
 * @typedef {object} Membership
 * @property {Wallet} wallet
 * @property {Contract} contract
 * @property {Record<string, any>} config The result of the contract's `config`.
 * @property {import('./terms.js').Terms} terms
 * @property {import('ethers').TypedDataDomain} domain
 */

/** The founder's blockchain node, which it answers for at the ticket's endpoints. */
class FounderProvider extends JsonRpcApiProvider {
  #founder
  #headers

  /**
   * @param {FounderClient} founder
   * @param {number} chainId
   * @param {string} invitation
   */
  constructor (founder, chainId, invitation) {
    super(chainId, { staticNetwork: true, batchMaxCount: 1, cacheTimeout: -1, pollingInterval: 100 })
    this.#founder = founder
    this.#headers = { 'Swarmp2p-Invitation': btoa(invitation) }
    this._start()
  }

  /** @param {import('ethers').JsonRpcPayload} payload */
  async _send (payload) {
    return [JSON.parse(String(await this.#founder.post('/', payload, this.#headers)))]
  }
}

/**
 * Return the text of a file, which is first written with the result of `create` if it is missing.
 * @param {string} path
 * @param {() => string | Promise<string>} create
 */
async function readOrCreate (path, create) {
  if (!existsSync(path)) writeDurably(path, await create())
  return readFileSync(path, 'utf8')
}

/**
 * Read the offer, check it, approve it, and return the text of the response that contains the invitation.
 * @param {FounderClient} founder
 * @param {import('./ticket.js').Ticket} ticket
 * @param {string} address
 */
async function redeemTicket (founder, ticket, address) {
  const proof = computeProof(ticket.secret, address)
  const step = async (/** @type {boolean} */ yes) => {
    return String(await founder.post('/ticket/step', { proof, yes, agreement: null, invitations: [], revision: 1 }))
  }
  const offer = JSON.parse(await step(false))
  /** @type {import('./terms.js').Terms} */
  const terms = parse(offer.terms)
  const manifest = verifyTerms(terms, ticket.founder)
  const header = await founder.post('/ticket/file', { proof, file: 'header', at: 0 })
  if (hexlify(sha256(header)) !== terms.model.schema) throw new Refusal("The model's header does not match the terms.")
  requireFloat32(header)

  const response = await step(true)
  const approved = JSON.parse(response)
  if (verifyTerms(parse(approved.terms), ticket.founder) !== manifest) throw new Refusal('The terms have changed.')
  if (approved.invitations.length === 0) throw new Error('The founder has not sent an invitation yet.')
  return response
}

/**
 * Join the ticket's swarm, or resume the membership in `home`. Each step is stored or safe to repeat.
 * @param {import('./ticket.js').Ticket} ticket
 * @param {string} home
 * @returns {Promise<Membership>}
 */
export async function joinSwarm (ticket, home) {
  const secret = await readOrCreate(join(home, 'key'), () => hexlify(randomBytes(32)))
  const { address } = new Wallet(secret)
  const founder = new FounderClient(ticket, await createCertificate(secret))
  const offer = JSON.parse(await readOrCreate(join(home, 'offer.json'), () => redeemTicket(founder, ticket, address)))
  /** @type {import('./terms.js').Terms} */
  const terms = parse(offer.terms)

  const provider = new FounderProvider(founder, terms.chain.id, offer.invitations[0])
  const wallet = new Wallet(secret, provider)
  const contract = new Contract(terms.chain.contract, MEMBER_ABI, wallet)
  await verifyDeployment(provider, terms, verifyTerms(terms, ticket.founder))
  const config = await contract.config()

  const { invite, signatures } = JSON.parse(offer.invitations[0])
  // The contract checks the rest of the invitation.
  if (invite.stake !== 0 || invite.max_weight !== offer.max_weight) {
    throw new Refusal('The invitation asks for a stake, or has another weight than the offer.')
  }
  if (invite.term >= (await contract.memberOf(address)).term) {
    if (await provider.getBalance(address) === 0n) await provider.send('swarm_faucet', [address])
    const transaction = await contract.enrol({ ...invite, maxWeight: invite.max_weight }, signatures, '0x')
    await transaction.wait()
  }
  const domain = {
    name: 'swarmp2p', version: '1', chainId: terms.chain.id, verifyingContract: terms.chain.contract, salt: await contract.salt()
  }
  return { wallet, contract, config, terms, domain }
}
