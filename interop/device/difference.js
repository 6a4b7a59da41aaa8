// @ts-check
// Models and their differences, as "The difference" in docs/reference/protocol/light-devices.md specifies them.

const BLOCK = 256
const MAX_STEP = 127
/** @type {Record<string, Float32ArrayConstructor | Float64ArrayConstructor | Float16ArrayConstructor>} */
const ARRAY_BY_DTYPE = { F16: Float16Array, F32: Float32Array, F64: Float64Array }
const POWERS = Float32Array.from({ length: MAX_STEP + 1 }, (_, step) => step ** 4)

/**
 * Return the float tensors of a safetensors file as one vector.
 * @param {Buffer} file
 */
export function flatten (file) {
  const dataStart = 8 + Number(file.readBigUInt64LE())
  const header = JSON.parse(file.toString('utf8', 8, dataStart))
  const names = Object.keys(header).filter(name => name !== '__metadata__' && header[name].dtype in ARRAY_BY_DTYPE)
  names.sort((first, second) => Buffer.compare(Buffer.from(first), Buffer.from(second)))
  const tensors = names.map(name => {
    const [start, end] = header[name].data_offsets
    return new ARRAY_BY_DTYPE[header[name].dtype](new Uint8Array(file.subarray(dataStart + start, dataStart + end)).buffer)
  })
  const vector = new Float32Array(tensors.reduce((count, tensor) => count + tensor.length, 0))
  let offset = 0
  for (const tensor of tensors) {
    vector.set(tensor, offset)
    offset += tensor.length
  }
  return vector
}

/**
 * Return the step whose fourth power is nearest to a size that is measured in scales.
 * @param {number} size
 */
function nearestStep (size) {
  const below = Math.min(Math.floor(Math.sqrt(Math.sqrt(size))), MAX_STEP - 1)
  return 2 * size <= Math.fround(POWERS[below] + POWERS[below + 1]) ? below : below + 1
}

/**
 * @param {Float32Array} trained
 * @param {Float32Array} start
 */
export function encodeDifference (trained, start) {
  const difference = trained.map((value, index) => value - start[index])
  const blocks = Math.ceil(difference.length / BLOCK)
  const encoded = Buffer.alloc(4 * blocks + difference.length)
  for (let block = 0; block < blocks; block++) {
    const values = difference.subarray(block * BLOCK, (block + 1) * BLOCK)
    const scale = Math.fround(values.reduce((largest, value) => Math.max(largest, Math.abs(value)), 0) / POWERS[MAX_STEP])
    if (!Number.isFinite(scale)) throw new Error('The trained weights are not finite.')
    encoded.writeFloatLE(scale, 4 * block)
    values.forEach((value, index) => {
      encoded[4 * blocks + block * BLOCK + index] = Math.sign(value) * nearestStep(Math.fround(Math.abs(value) / (scale || 1)))
    })
  }
  return encoded
}
