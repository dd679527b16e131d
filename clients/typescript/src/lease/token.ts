/** A token is `number-secret`. A lease of several locks has one for each fence. */
import { arrayOf } from '../drivers.ts'

export interface Fence {
  readonly name: string
  readonly token: string
}

/** Returns whether the text has the form of one token. */
export function isToken(text: string): boolean {
  const number = /^([1-9]\d{0,18})-[0-9a-f]{32}$/.exec(text)?.[1]
  return number !== undefined && BigInt(number) < 2n ** 63n
}

/** Returns whether the text is one token, or several with spaces between them. */
export function isTokenList(text: string): boolean {
  return text.split(/ +/).every(isToken)
}

/** Returns the fence with a token that keeps its number, and that the database refuses as stale. */
export function withoutSecret({ name, token }: Fence): Fence {
  return { name, token: token.replace(/[0-9a-f]{32}$/, '0'.repeat(32)) }
}

/** Returns the names and the tokens, as two arrays of Postgres. */
export function arraysOf(fences: readonly Fence[]): string[] {
  return [arrayOf(fences.map(({ name }) => name)), arrayOf(fences.map(({ token }) => token))]
}
