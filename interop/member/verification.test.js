// @ts-check
// Tests of the member against the test vectors, and against a founder that cheats.

import assert from 'node:assert/strict'
import { X509Certificate } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { test } from 'node:test'
import { Wallet, getAddress, id } from 'ethers'
import { parse } from 'smol-toml'
import { createCertificate, readCertificateOwner } from './certificate.js'
import { encodeDeployment, verifyDeployment } from './deployment.js'
import { Refusal } from './founder.js'
import { weightedMean } from './merge.js'
import { encodeManifest, verifyTerms } from './terms.js'
import { computeProof, parseTicket } from './ticket.js'

const readVectors = (/** @type {string} */ name) => {
  return JSON.parse(readFileSync(new URL(`../vectors/${name}.json`, import.meta.url), 'utf8'))
}
const tickets = readVectors('tickets')
const manifests = readVectors('manifests')
const founder = getAddress(manifests.founders[0].address)

/** @returns {import('./terms.js').Terms} */
const readDefaultTerms = () => parse(manifests.cases[0].toml)

test('tickets and proofs match the vectors', () => {
  let supported = 0
  for (const { text, version, secret, inviter_address: inviter, endpoints } of tickets.tickets) {
    if (version === 130 && endpoints.length > 0) {
      assert.deepEqual(parseTicket(text), { secret: Buffer.from(secret, 'hex'), founder: getAddress(inviter), endpoints })
      supported++
    } else {
      assert.throws(() => parseTicket(text))
    }
  }
  assert.ok(supported >= 3)
  for (const text of Object.values(tickets.refused_tickets)) assert.throws(() => parseTicket(text))
  for (const { secret, holder, proof } of tickets.proofs) {
    assert.equal(computeProof(Buffer.from(secret, 'hex'), `0x${holder}`), proof)
  }
})

test('the supported manifests match the vectors', () => {
  for (const { name, toml, canonical } of manifests.cases) {
    const { rewards, rule, epsilon } = JSON.parse(canonical)
    if (rewards === null && epsilon === undefined && !rule.includes(';')) {
      assert.equal(encodeManifest(parse(toml)), canonical, name)
    }
  }
})

test("the founder's approval is accepted for any name", () => {
  const cases = manifests.cases.filter((/** @type {{ name: string }} */ { name }) => /defaults|ASCII|in the name/.test(name))
  assert.equal(cases.length, 4)
  for (const { toml, digest } of cases) assert.equal(verifyTerms(parse(toml), founder), `0x${digest}`)
})

test("changed terms, and another founder's terms, are refused", () => {
  const terms = readDefaultTerms()
  assert.throws(() => verifyTerms(terms, getAddress(manifests.founders[1].address)), Refusal)
  terms.members.colluders = 0
  assert.throws(() => verifyTerms(terms, founder), Refusal)
})

test('a contract with other code or other settings is refused', async () => {
  const terms = readDefaultTerms()
  const manifest = verifyTerms(terms, founder)
  const verify = (/** @type {string} */ input, contractAddress = terms.chain.contract) => {
    /** @type {Record<string, unknown>} */
    const answers = {
      eth_chainId: terms.chain.id,
      eth_getTransactionReceipt: { status: '0x1', contractAddress },
      eth_getTransactionByHash: { input }
    }
    return verifyDeployment({ send: async method => answers[method] }, terms, manifest)
  }
  const input = encodeDeployment(terms, manifest, id('random'))
  const withoutQuorum = { ...terms, members: { ...terms.members, colluders: 0 } }
  await verify(input)
  await assert.rejects(verify(input, founder), Refusal)
  await assert.rejects(verify(`0x00${input.slice(4)}`), Refusal)
  await assert.rejects(verify('0x'), Refusal)
  await assert.rejects(verify(encodeDeployment(withoutQuorum, manifest, id('random'))), Refusal)
})

test("a certificate names its owner only with the owner's signature", async () => {
  const { certificate, sender } = readVectors('messages')
  assert.equal(await readCertificateOwner(Buffer.from(certificate.slice(2), 'hex')), getAddress(sender))

  const owner = new Wallet(id('owner'))
  const victim = new Wallet(id('victim'))
  const der = new X509Certificate((await createCertificate(owner.privateKey)).cert).raw
  assert.equal(await readCertificateOwner(der), owner.address)
  const publicKeyOf = (/** @type {Wallet} */ wallet) => wallet.signingKey.compressedPublicKey.slice(2)
  const forged = Buffer.from(der.toString('hex').replace(publicKeyOf(owner), publicKeyOf(victim)), 'hex')
  await assert.rejects(readCertificateOwner(forged), /not signed/)
})

test('float32 means match the vectors', () => {
  const cases = readVectors('merge').cases.filter((/** @type {{ dtype: string }} */ { dtype }) => dtype === 'F32')
  assert.ok(cases.length > 0)
  for (const { name, inputs, weights, expected } of cases) {
    const updates = inputs.map((/** @type {string} */ digits, /** @type {number} */ index) => {
      return { values: new Float32Array(new Uint8Array(Buffer.from(digits, 'hex')).buffer), weight: weights[index] }
    })
    assert.equal(Buffer.from(weightedMean(updates).buffer).toString('hex'), expected, name)
  }
})
