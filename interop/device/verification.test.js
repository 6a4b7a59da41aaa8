// @ts-check
// The JavaScript light device reproduces the test vectors.

import assert from 'node:assert/strict'
import { hash } from 'node:crypto'
import { test } from 'node:test'
import vectors from '../vectors/light_devices.json' with { type: 'json' }
import { encodeDifference, flatten } from './difference.js'

for (const each of vectors.differences) {
  test(each.name, () => {
    const [trained, start] = [each.trained, each.start].map(file => flatten(Buffer.from(file, 'hex')))
    const difference = encodeDifference(trained, start)
    assert.equal(difference.toString('hex'), each.difference)
    assert.equal(hash('sha256', difference), each.id)
  })
}
