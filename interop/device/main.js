// @ts-check
// One check-in of a light device or a reader, for the task in docs/reference/protocol/device-tests.md.

import { Device } from './device.js'
import { encodeDifference, flatten } from './difference.js'

const MIN_ROWS = 10
const { INTEROP_HOME, INTEROP_TICKET, INTEROP_TARGET, INTEROP_WEIGHT, INTEROP_WHICH } = process.env
if (!INTEROP_HOME || !INTEROP_TICKET) throw new Error('Set the variables of docs/reference/protocol/device-tests.md.')

const device = new Device(INTEROP_HOME, INTEROP_TICKET)
if (INTEROP_WHICH) {
  await device.download('model', { which: INTEROP_WHICH })
} else {
  await device.upload()
  const { head, model } = await device.download('start')
  const [target, rows] = [Number(INTEROP_TARGET), Number(INTEROP_WEIGHT)]
  if (rows >= MIN_ROWS) {
    const start = flatten(model)
    let trained = start
    for (let batch = 0; batch < head.interval; batch++) trained = trained.map(value => (value + target) / 2)
    device.keepDifference(encodeDifference(trained, start), head.id, rows)
    await device.upload()
  }
}
