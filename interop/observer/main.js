// The observer's command line. See ../README.md.

import { randomBytes } from 'node:crypto'
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { parseArgs } from 'node:util'
import { computeAddress } from 'ethers'
import { parse as parseToml } from 'smol-toml'
import { SwarmContract } from './contract.js'
import { startNode } from './network.js'
import { Observer } from './observer.js'

const USAGE = `Usage:
  main.js new-key FILE
  main.js follow SWARM_TOML --key FILE [--invitation FILE] [--rpc URL] [--models DIRECTORY] [--timeout SECONDS]`
const OPTIONS = {
  key: { type: 'string' },
  invitation: { type: 'string' },
  rpc: { type: 'string' },
  models: { type: 'string' },
  timeout: { type: 'string', default: '60' }
}
const [EXIT_NOT_VERIFIED, EXIT_ERROR] = [1, 2]

function createKey (path) {
  const secret = randomBytes(32).toString('hex')
  writeFileSync(path, `${secret}\n`, { mode: 0o600, flag: 'wx' })
  console.log(computeAddress(`0x${secret}`).toLowerCase())
}

function readKey (path) {
  const digits = readFileSync(path, 'utf8').trim().replace(/^0x/, '')
  if (!/^[0-9a-f]{64}$/i.test(digits)) throw new Error(`${path} is not an unencrypted key. Create one with new-key.`)
  return `0x${digits}`
}

function readInvitation (path) {
  // A stake may be too large for a JavaScript number.
  const keepIntegers = (key, value, { source }) => typeof value === 'number' ? BigInt(source) : value
  const invitation = JSON.parse(readFileSync(path, 'utf8'), keepIntegers)
  if (invitation.version !== 1n || !invitation.invite) throw new Error(`${path} is not an invitation of version 1.`)
  return invitation
}

async function follow (manifestPath, options) {
  const timeout = Number(options.timeout)
  if (!(timeout >= 0)) throw new Error('--timeout must be a number of seconds.')
  const { chain } = parseToml(readFileSync(manifestPath, 'utf8'))
  if (!chain?.contract) throw new Error(`${manifestPath} does not describe a founded swarm.`)
  const url = options.rpc ?? chain.rpc?.find(entry => entry.startsWith('http'))
  if (url === undefined) throw new Error(`${manifestPath} lists no URL of a blockchain node. Pass one with --rpc.`)
  const secret = readKey(options.key)
  const invitation = options.invitation === undefined ? undefined : readInvitation(options.invitation)
  if (invitation && invitation.contract.toLowerCase() !== chain.contract.toLowerCase()) {
    throw new Error(`${options.invitation} is an invitation to another swarm.`)
  }
  if (options.models !== undefined) mkdirSync(options.models, { recursive: true })
  const contract = await SwarmContract.open(url, chain, secret)
  const node = await startNode(secret)
  try {
    await contract.join(invitation)
    const report = result => console.log(JSON.stringify(result))
    return await new Observer({ contract, node, report, modelDir: options.models, timeout }).follow()
  } finally {
    contract.close()
    await node.stop()
  }
}

try {
  const { values, positionals: [command, path, ...extra] } = parseArgs({ options: OPTIONS, allowPositionals: true })
  if (path === undefined || extra.length > 0) throw new Error(USAGE)
  if (command === 'new-key') createKey(path)
  else if (command !== 'follow' || values.key === undefined) throw new Error(USAGE)
  else if (!await follow(path, values)) process.exitCode = EXIT_NOT_VERIFIED
} catch (error) {
  console.error(error.shortMessage ?? error.message)
  process.exit(EXIT_ERROR)
}
