// The swarm's contract, as docs/reference/protocol/contract-interface.md specifies it.

import { Contract, JsonRpcProvider, Wallet, toUtf8String } from 'ethers'
import { Rejection } from './rejection.js'

const VERSION = 3n
// Hosted chain nodes limit the number of blocks in one eth_getLogs request.
const MAX_BLOCKS_PER_REQUEST = 1000

const MEMBER_VIEW = `(uint8 index, address account, uint8 status, uint32 weight, uint32 maxWeight, uint40 expires,
  uint32 lastRound, uint32 seq, uint24 term, bytes32 digest, address owner, bytes32 maskKey)`

export const ABI = [
  'function version() view returns (uint256)',
  'function salt() view returns (bytes32)',
  `function config() view returns ((bytes32 genesis, uint64 size, bytes32 schema, uint64 updateSize,
    bytes32 updateSchema, bytes32 rule, bytes32 purpose, bytes32 manifest, uint16 initialMembers, uint8 f, uint8 kMax,
    uint16 minUpdates, uint16 fracBps, uint32 collectTimeout, uint32 grace, uint32 mergeTimeout, uint8 maxMissed,
    uint32 maxRounds, uint32 patience, uint32 abandonAfter, uint8 kInvite, address treasury, uint128 minStake,
    uint8 maskGroup, address[] founders))`,
  `function state() view returns ((bytes32 salt, uint32 round, uint8 phase, uint40 openedAt, uint40 sealAt,
    uint40 sealedAt, uint16 count, uint16 threshold, uint8 k, bytes32 inputs, bytes32 seed, uint256 submitted,
    uint256 waitFor, uint256 roster, uint256 active, uint256 banned, uint32 sealedRounds, bytes32 head,
    uint32 headRound, uint32 mergedRounds, bytes32 best, uint32 bestRound, uint32 judgedRound, uint32 stale,
    uint32 ballot, uint32 maxRounds, uint8 stopReason, uint16 reports, uint16 reached, uint16 improved,
    int128 metricSum, uint64 metricWeight, uint256 reported, uint256 included, ${MEMBER_VIEW}[] members,
    uint64 blockNumber, uint40 blockTimestamp, uint40 extendAt, uint40 quietSince, uint256 voters, bool closed,
    uint256 out))`,
  `function result(uint32 round) view returns ((bytes32 merged, uint256 included, uint32 parentRound,
    uint64 blockNumber, uint40 timestamp, bytes32 inputs, uint256 attesters))`,
  `function memberOf(address account) view returns (${MEMBER_VIEW})`,
  'function addressesOf(address account) view returns (bytes)',
  `function enrol((address invitee, uint24 term, uint32 maxWeight, uint40 expires, uint128 stake, bytes32 purpose,
    uint40 deadline) invite, bytes[] signatures, bytes addresses)`,
  `function finalize(uint32 round, uint256 excluded, bytes32 merged, bytes32[] slices,
    (uint256 mask, bytes signature)[] signatures)`,
  'event Enrolled(address indexed account, uint8 index, uint24 term, uint32 maxWeight, uint40 expires)',
  'event KeyNamed(address indexed owner, address indexed key, address indexed former)',
  'event Left(address indexed account, uint32 round)',
  'event Expelled(address indexed account, uint32 round, bool slash, bool banned)',
  'event Opened(uint32 indexed round, bytes32 head, uint256 waitFor, uint16 threshold)',
  `event Updated(uint32 indexed round, address indexed account, uint8 index, bytes32 digest, uint32 weight,
    int64 metric, uint8 flags)`,
  'event Sealed(uint32 indexed round, bytes32 inputs, uint256 roster, uint8 k)',
  'event Merged(uint32 indexed round, bytes32 merged, uint256 included, uint256 excluded, uint32 parentRound)',
  'event Stopped(uint32 indexed round, uint8 reason, bytes32 head, bytes32 best)'
]
const [IDLE, ACTIVE] = [1n, 2n]

export class SwarmContract {
  #provider
  #contract
  #nextBlock

  /** Connect to the contract that the `[chain]` table of a swarm.toml describes, through the node at `url`. */
  static async open (url, chain, secret) {
    const swarm = new SwarmContract()
    const provider = swarm.#provider = new JsonRpcProvider(url, chain.id, {
      staticNetwork: true, batchMaxCount: 1, cacheTimeout: -1, pollingInterval: 250
    })
    const chainId = BigInt(await provider.send('eth_chainId', []))
    if (chainId !== BigInt(chain.id)) {
      throw new Error(`The node serves chain ${chainId}, but the swarm is on chain ${chain.id}. Pass another --rpc.`)
    }
    const deployment = await provider.send('eth_getTransactionReceipt', [chain.transaction])
    if (deployment === null) throw new Error("The node does not know the swarm's contract. Pass another --rpc.")
    swarm.#nextBlock = Number(deployment.blockNumber)
    const wallet = new Wallet(secret, provider)
    const contract = swarm.#contract = new Contract(chain.contract, ABI, wallet)
    if (BigInt(chain.contracts ?? 1) !== VERSION || await contract.version() !== VERSION) {
      throw new Error(`The observer supports only version ${VERSION} of the swarm contract.`)
    }
    swarm.account = wallet.address
    swarm.config = await contract.config()
    swarm.domain = {
      name: 'swarmp2p', version: '1', chainId, verifyingContract: chain.contract, salt: await contract.salt()
    }
    return swarm
  }

  /** Use the invitation if there is an unused one, and check that the account is a member. */
  async join (invitation) {
    if (invitation !== undefined) {
      const { invite, signatures } = invitation
      if (invite.invitee.toLowerCase() !== this.account.toLowerCase()) {
        throw new Error(`The invitation is for ${invite.invitee}, but the key belongs to ${this.account}.`)
      }
      if (invite.max_weight !== 0n) {
        throw new Error('Rounds would wait for a member with this invitation. Ask for one with --max-weight 0.')
      }
      if (invite.term >= (await this.#contract.memberOf(this.account)).term) {
        const transaction = await this.#contract.enrol({ ...invite, maxWeight: invite.max_weight }, signatures, '0x')
        await transaction.wait()
      }
    }
    if (!(await this.readState()).members.includes(this.account)) {
      throw new Error(`The account ${this.account} is not a member. Pass an unused --invitation.`)
    }
  }

  /** Return the round that merged the head, and the addresses of the current members. */
  async readState () {
    const { headRound, members, blockTimestamp } = await this.#contract.state()
    const current = [...members].filter(({ status, expires }) => [IDLE, ACTIVE].includes(status) && expires >= blockTimestamp)
    return { headRound, members: current.map(member => member.account) }
  }

  async readMultiaddrs (account) {
    return toUtf8String(await this.#contract.addressesOf(account)).split('\n').filter(Boolean)
  }

  /** Yield the events from the deployment or the previous call up to the newest block, in order. */
  async * readNewEvents () {
    const newest = await this.#provider.getBlockNumber()
    while (this.#nextBlock <= newest) {
      const toBlock = Math.min(newest, this.#nextBlock + MAX_BLOCKS_PER_REQUEST - 1)
      const logs = await this.#provider.getLogs({ address: this.#contract.target, fromBlock: this.#nextBlock, toBlock })
      for (const log of logs.sort((a, b) => a.blockNumber - b.blockNumber || a.index - b.index)) {
        const event = this.#contract.interface.parseLog(log)
        if (event !== null) yield { name: event.name, args: event.args, transactionHash: log.transactionHash }
      }
      this.#nextBlock = toBlock + 1
    }
  }

  /** Return the slice digests and signatures with which a merge was finalized, and the time of that call. */
  async readFinalization (merge) {
    const { input } = await this.#provider.send('eth_getTransactionByHash', [merge.transactionHash])
    const call = this.#contract.interface.parseTransaction({ data: input })
    if (call?.name !== 'finalize' || ['round', 'merged', 'excluded'].some(name => call.args[name] !== merge[name])) {
      throw new Rejection('The transaction that recorded the merge is not a finalize call for this model.')
    }
    const { timestamp } = await this.#contract.result(merge.round)
    return { slices: [...call.args.slices], signatures: [...call.args.signatures], timestamp }
  }

  close () {
    this.#provider.destroy()
  }
}
