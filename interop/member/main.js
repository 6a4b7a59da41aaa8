// @ts-check
// A member for the task in docs/reference/protocol/peer-tests.md. With --train-only, it does not merge.

import { mkdirSync } from 'node:fs'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { joinSwarm } from './joining.js'
import { TrainingMember, repeat } from './member.js'
import { Network } from './network.js'
import { Store, writeDurably } from './store.js'
import { parseTicket } from './ticket.js'

/** @param {string} name */
function requireVariable (name) {
  const value = process.env[name]
  if (!value) throw new Error(`Set the environment variable ${name}. See docs/reference/protocol/peer-tests.md.`)
  return value
}

async function main () {
  const { values: options } = parseArgs({ options: { 'train-only': { type: 'boolean', default: false } } })
  const ticket = parseTicket(requireVariable('INTEROP_TICKET'))
  const home = requireVariable('INTEROP_HOME')
  const target = Number(requireVariable('INTEROP_TARGET'))
  const task = {
    train: (/** @type {Float32Array} */ values) => values.map(value => Math.fround(value + target) / 2),
    weight: Number(requireVariable('INTEROP_WEIGHT')),
    merges: !options['train-only']
  }
  mkdirSync(home, { recursive: true, mode: 0o700 })

  const membership = await repeat(() => joinSwarm(ticket, home))
  console.log(`Joined as ${membership.wallet.address}.`)
  const store = new Store(join(home, 'files'))
  const network = await Network.start(membership, store)
  const member = new TrainingMember(membership, network, store, task)
  writeDurably(join(home, 'final.safetensors'), await member.run())
  await member.linger()
  await network.stop()
}

try {
  await main()
  process.exit(0)
} catch (error) {
  console.error(String(error))
  process.exit(1)
}
