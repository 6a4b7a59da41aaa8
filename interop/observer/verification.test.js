// Tests of the observer's verification against the test vectors, and of cases that a short swarm does not produce.

import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { test } from 'node:test'
import { Wallet, ZeroHash, hexlify, id } from 'ethers'
import { hashAttestation, recoverSigner, verifyAttestations } from './attestations.js'
import { CHUNK_BYTES, digestFile, digestSlices, formatCid, sha256 } from './files.js'
import { History } from './history.js'
import { verifyLayout } from './models.js'

const readVectors = name => JSON.parse(readFileSync(new URL(`../vectors/${name}.json`, import.meta.url)))
const typed = readVectors('typed')
const domain = {
  name: 'swarmp2p',
  version: '1',
  chainId: typed.domain.chain_id,
  verifyingContract: typed.domain.contract,
  salt: typed.domain.salt
}

test('CIDs match the vectors', () => {
  const { vectors } = readVectors('cid')
  const data = Buffer.alloc(Math.max(...vectors.map(({ size }) => size)))
  for (let index = 0; index < data.length; index++) data[index] = Math.imul(index, 2654435761) >>> 13
  for (const { size, cid } of vectors) {
    const leaves = []
    for (let start = 0; start < Math.max(1, size); start += CHUNK_BYTES) {
      leaves.push(sha256(data.subarray(start, Math.min(size, start + CHUNK_BYTES))))
    }
    assert.equal(formatCid(digestFile(Buffer.concat(leaves), size), size), cid)
  }
})

test('attestations match the vectors', () => {
  for (const message of [typed.attestation, typed.abort]) {
    assert.equal(hashAttestation(domain, message), message.digest)
    assert.equal(recoverSigner(message.digest, message.signature).toLowerCase(), typed.signer)
  }
})

test('invalid signatures are not attributed to the signer', () => {
  const { signer, valid, cases } = readVectors('invalid/typed')
  assert.equal(recoverSigner(valid.digest, valid.signature).toLowerCase(), signer)
  for (const { digest, signature, why } of cases) {
    assert.notEqual(recoverSigner(digest, signature)?.toLowerCase(), signer, why)
  }
})

test('a model must have the attested slices and the schema', () => {
  const model = { leaves: Buffer.concat(['a', 'b', 'c'].map(sha256)), header: Buffer.from('header') }
  const [slices, schema] = [digestSlices(model.leaves, 2).map(hexlify), hexlify(sha256(model.header))]
  verifyLayout(model, slices, schema)
  assert.throws(() => verifyLayout(model, slices.toReversed(), schema), /attested slices/)
  assert.throws(() => verifyLayout(model, slices, ZeroHash), /schema/)
})

const [ann, bob, newKey] = ['ann', 'bob', 'new key'].map(name => new Wallet(id(name)))
const enrolled = (wallet, terms) => ['Enrolled', { account: wallet.address, maxWeight: 1n, expires: 100n, ...terms }]
const keyNamed = ['KeyNamed', { former: bob.address, key: newKey.address }]

/** Verify a merge of two slices at time 100, after Ann and Bob have enrolled and `events` have happened. */
function verify ({ events = [], signers = [ann, bob], masks = [3n, 3n], slices = [id('0'), id('1')] }) {
  const history = new History(domain.salt)
  const merge = [
    enrolled(ann),
    enrolled(bob),
    ['Opened', { round: 1n, head: ZeroHash }],
    ['Sealed', { roster: 0b101n }],
    ...events,
    ['Merged', { round: 1n, merged: id('model'), excluded: 0n }]
  ].map(([name, args]) => history.apply({ name, args })).at(-1)
  const signatures = signers.map((wallet, index) => ({
    mask: masks[index],
    signature: wallet.signingKey.sign(hashAttestation(domain, { ...merge, slices, mask: masks[index] })).serialized
  }))
  const config = { f: 1n, kMax: 16n, size: BigInt(3 * CHUNK_BYTES) }
  return verifyAttestations(domain, config, { ...merge, slices, signatures, timestamp: 100n })
}

test('the signatures of current members count', () => {
  assert.deepEqual(verify({}), [ann.address, bob.address])
  assert.deepEqual(verify({ events: [keyNamed], signers: [ann, newKey] }), [ann.address, newKey.address])
})

for (const [name, options, message] of [
  ['a member that left', { events: [['Left', { account: bob.address }]] }, /not a member/],
  ['an expelled member', { events: [['Expelled', { account: bob.address }]] }, /not a member/],
  ['a replaced key', { events: [keyNamed] }, /not a member/],
  ['an expired member', { events: [enrolled(bob, { expires: 99n })] }, /had expired/],
  ['a repeated signer', { signers: [ann, ann] }, /signed twice/],
  ['a slice without a quorum', { masks: [3n, 1n] }, /Slice 1 has 1 of the 2/],
  ['too few slices', { slices: [id('0')] }, /1 slices instead of 2/]
]) {
  test(`a merge with ${name} is rejected`, () => assert.throws(() => verify(options), message))
}
