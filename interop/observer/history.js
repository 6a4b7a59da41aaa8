// The members and the current round of a swarm, reconstructed from the contract's events.

import { AbiCoder, keccak256 } from 'ethers'

function hashWords (types, values) {
  return keccak256(AbiCoder.defaultAbiCoder().encode(types, values))
}

export class History {
  /** A map from the address of each member's node key to its `maxWeight` and `expires`. */
  #members = new Map()
  #salt
  #inputs
  #roster
  stopped = false

  constructor (salt) {
    this.#salt = salt
  }

  /** Apply the next event. For a `Merged` event, return the merge with the round's inputs, roster and members. */
  apply ({ name, args, transactionHash }) {
    switch (name) {
      case 'Enrolled':
        this.#members.set(args.account, { maxWeight: args.maxWeight, expires: args.expires })
        break
      case 'KeyNamed':
        if (this.#members.has(args.former)) {
          this.#members.set(args.key, this.#members.get(args.former))
          this.#members.delete(args.former)
        }
        break
      case 'Left':
      case 'Expelled':
        this.#members.delete(args.account)
        break
      case 'Opened':
        this.#inputs = hashWords(['bytes32', 'uint32', 'bytes32'], [this.#salt, args.round, args.head])
        this.stopped = false
        break
      case 'Updated':
        this.#inputs = hashWords(
          ['bytes32', 'uint256', 'bytes32', 'uint256'],
          [this.#inputs, BigInt(args.account) << 8n | args.index, args.digest, args.weight]
        )
        break
      case 'Sealed':
        this.#roster = args.roster
        break
      case 'Stopped':
        this.stopped = true
        break
      case 'Merged': {
        const { round, merged, excluded } = args
        const members = new Map(this.#members)
        return { round, merged, excluded, transactionHash, members, inputs: this.#inputs, roster: this.#roster }
      }
    }
  }
}
