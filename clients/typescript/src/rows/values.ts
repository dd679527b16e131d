/** The values of rows as JSON. `JSON.parse` alone would round a `bigint` or a `numeric`. */
import { randomUUID } from 'node:crypto'

const NUMBER = /^-?(0|[1-9]\d*)(\.\d+)?([eE][+-]?\d+)?$/
const STRING_NUMBER_OR_BRACKET = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*|[[\]{}]/g

/** A number with all its digits, such as 19.90. `String(value)` is exact, and `Number(value)` may round. */
export class Decimal {
  readonly text: string

  constructor(text: string) {
    if (!NUMBER.test(text)) throw new TypeError('a Decimal needs the text of a number, such as "19.90"')
    this.text = text
    Object.freeze(this)
  }

  toString(): string {
    return this.text
  }

  toJSON(): string {
    return this.text
  }

  valueOf(): number {
    return Number(this.text)
  }
}

export type KeyValue = string | number | bigint | boolean | Decimal | Date | Uint8Array

/**
 * Parses a row, a list of rows, or a function's result. A column's fraction is always a `Decimal`. Inside a
 * column's value it is a `number` where that loses no digit, because a copy of a `Decimal` is no number.
 * `alwaysDecimal` turns that exception off. `envelopeDepth` objects and arrays surround each such value.
 */
export function parseJson(text: string, alwaysDecimal: boolean, envelopeDepth = 0): unknown {
  // A reviver does not know a number's depth. So the number passes through a string with a random prefix.
  const prefix = randomUUID()
  let columnDepth = envelopeDepth
  let depth = 0
  const marked = text.replace(STRING_NUMBER_OR_BRACKET, (token) => {
    if (depth === envelopeDepth) columnDepth = depth + (token === '[' ? 2 : 1)
    if (token === '[' || token === '{') depth++
    else if (token === ']' || token === '}') depth--
    else if (!token.startsWith('"')) {
      const isNumber = isInteger(token)
        ? Number.isSafeInteger(Number(token))
        : !alwaysDecimal && depth > columnDepth && keepsItsDigits(token)
      if (!isNumber) return `"${prefix}${token}"`
    }
    return token
  })
  return JSON.parse(marked, (_, value: unknown) => {
    if (typeof value !== 'string' || !value.startsWith(prefix)) return value
    const digits = value.slice(prefix.length)
    return isInteger(digits) ? BigInt(digits) : new Decimal(digits)
  })
}

// TypeScript's library lacks this function.
const { rawJSON } = JSON as JSON & { rawJSON: (text: string) => unknown }

export function toJson(value: object): string {
  return JSON.stringify(value, function (this: Record<string, unknown>, name, converted: unknown) {
    const given = this[name]
    if (typeof given === 'bigint' || given instanceof Decimal) return rawJSON(String(given))
    // JSON would turn NaN and an invalid date into null.
    if (typeof given === 'number' && !Number.isFinite(given)) return String(given)
    return given instanceof Date || given instanceof Uint8Array ? toText(given) : converted
  })
}

/** Returns the value as one would type it in psql. */
export function toText(value: KeyValue): string {
  if (value instanceof Date) return value.toISOString()
  if (value instanceof Uint8Array) return `\\x${Buffer.from(value).toString('hex')}`
  if (Number.isInteger(value) && !Number.isSafeInteger(value)) {
    throw new RangeError('the key is too large for a number, and may name another row: pass a bigint')
  }
  if (value instanceof Decimal || ['string', 'number', 'bigint', 'boolean'].includes(typeof value))
    return String(value)
  throw new TypeError(
    `a key or name must be a string or a number, not ${value === null ? 'null' : typeof value}`,
  )
}

function isInteger(token: string): boolean {
  return /^-?\d+$/.test(token)
}

/** Returns whether a `number` is written back as this fraction. `jsonb` spells 1e-7 as 0.0000001. */
function keepsItsDigits(token: string): boolean {
  const written = String(Number(token))
  const withoutExponent = written.replace(
    /(\d)\.?(\d*)e-(\d+)/,
    (_, first: string, rest: string, exponent: string) =>
      `0.${'0'.repeat(Number(exponent) - 1)}${first}${rest}`,
  )
  return token === written || token === withoutExponent
}
