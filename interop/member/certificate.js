// @ts-check
// Certificates that are bound to a member's key, as "TLS" in docs/reference/protocol/network.md specifies them.

import 'reflect-metadata'
import { KeyObject } from 'node:crypto'
import { privateKeyFromRaw, publicKeyFromProtobuf, publicKeyToProtobuf } from '@libp2p/crypto/keys'
import { Extension, X509Certificate, X509CertificateGenerator } from '@peculiar/x509'
import { OctetString, Sequence, fromBER } from 'asn1js'
import { computeAddress, getBytes, hexlify } from 'ethers'

const LIBP2P_EXTENSION = '1.3.6.1.4.1.53594.1.1'
const ALGORITHM = { name: 'ECDSA', namedCurve: 'P-256', hash: 'SHA-256' }

/**
 * Return the bytes that a member signs to vouch for a certificate's key.
 * @param {ArrayBuffer} subjectPublicKeyInfo
 */
function bytesToSign (subjectPublicKeyInfo) {
  return Buffer.concat([Buffer.from('libp2p-tls-handshake:'), Buffer.from(subjectPublicKeyInfo)])
}

/**
 * Create a certificate and its private key, in PEM form, for the member with this secret key.
 * @param {string} secret
 */
export async function createCertificate (secret) {
  const identity = privateKeyFromRaw(getBytes(secret))
  const keys = await crypto.subtle.generateKey(ALGORITHM, true, ['sign'])
  const signature = await identity.sign(bytesToSign(await crypto.subtle.exportKey('spki', keys.publicKey)))
  const fields = [publicKeyToProtobuf(identity.publicKey), signature].map(valueHex => new OctetString({ valueHex }))
  const certificate = await X509CertificateGenerator.createSelfSigned({
    name: 'CN=member',
    notBefore: new Date('2020-01-01'),
    notAfter: new Date('2120-01-01'),
    signingAlgorithm: ALGORITHM,
    keys,
    extensions: [new Extension(LIBP2P_EXTENSION, false, new Sequence({ value: fields }).toBER())]
  })
  return { cert: certificate.toString(), key: KeyObject.from(keys.privateKey).export({ type: 'pkcs8', format: 'pem' }) }
}

/**
 * Return the address of the member that has vouched for a certificate's key, or throw an error.
 * @param {Uint8Array} der
 */
export async function readCertificateOwner (der) {
  const certificate = new X509Certificate(new Uint8Array(der))
  const extension = certificate.getExtension(LIBP2P_EXTENSION)
  if (extension === null) throw new Error("The certificate does not name a member's key.")
  const fields = /** @type {Sequence} */ (fromBER(extension.value).result).valueBlock.value
  const [encodedKey, signature] = fields.map(field => /** @type {OctetString} */ (field).valueBlock.valueHexView)
  const key = publicKeyFromProtobuf(encodedKey)
  if (key.type !== 'secp256k1' || !await key.verify(bytesToSign(certificate.publicKey.rawData), signature)) {
    throw new Error("The certificate is not signed by the member's key that it names.")
  }
  return computeAddress(hexlify(key.raw))
}
