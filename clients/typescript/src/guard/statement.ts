/**
 * The little that the guard reads from the text of a statement. The text never says whether it writes: it
 * only chooses how it is guarded. clients/behaviour/statements.txt defines the kinds for all clients.
 */

export type Kind = 'control' | 'commit' | 'spanning' | 'procedure' | 'query' | 'other'

export interface Statement {
  readonly kind: Kind
  /** The first word, if the text has exactly one command. */
  readonly only: string | undefined
  /** Whether a command sets a property of the transaction. */
  readonly setsTransaction: boolean
  /** The isolation level that a script begins with. It can be set only before `enter`. */
  readonly isolationLevel: string | undefined
}

/** A statement whose text is not known gets the strictest guard. */
export const UNKNOWN: Statement = {
  kind: 'spanning',
  only: undefined,
  setsTransaction: false,
  isolationLevel: undefined,
}

/** The first two tokens of a command, in lower case. */
type Head = [first: string, second?: string]

/** A boundary begins a transaction, or rolls all or a part of it back. */
type Role = 'boundary' | 'commit' | 'setting' | 'procedure' | 'query' | 'other'

const FIRST_WORDS: Partial<Record<Role, string>> = {
  boundary: 'begin start rollback abort',
  commit: 'commit end',
  setting: 'savepoint release set reset show lock listen unlisten discard',
  procedure: 'call do',
  query: 'select with values table (',
}
const ROLES = new Map(
  Object.entries(FIRST_WORDS).flatMap(([role, words]) =>
    words.split(' ').map((word) => [word, role as Role]),
  ),
)

const BLANK = /[ \t\n\r\f\v]+|--[^\n\r]*/y
const WORD = /[a-zA-Z_\x80-\uffff][\w$\x80-\uffff]*/y
const DOLLAR_QUOTE = /\$(?:[a-zA-Z_\x80-\uffff][\w\x80-\uffff]*)?\$/y
const COMMENT_MARK = /\/\*|\*\//g
const ISOLATION_LEVEL = /\bisolation\s+level\s+(serializable|repeatable\s+read|read\s+(?:un)?committed)\b/i

export function classify(text: string): Statement {
  const heads = readHeads(text, false)
  // Where a string ends depends on the setting standard_conforming_strings, so both readings count.
  if (text.includes(';') && text.includes('\\')) {
    const others = readHeads(text, true)
    if (JSON.stringify(others) !== JSON.stringify(heads)) for (const head of others) heads.push(head)
  }
  const first = heads[0]?.[0]
  return {
    kind: kindOf(heads.map(roleOf)),
    only: heads.length === 1 ? first : undefined,
    setsTransaction: heads.some(([first, second]) => first === 'set' && second === 'transaction'),
    isolationLevel: ['begin', 'start', 'set'].includes(first ?? '')
      ? ISOLATION_LEVEL.exec(text)?.[1]
      : undefined,
  }
}

function kindOf(roles: readonly Role[]): Kind {
  const hasOnly = (...allowed: Role[]) => roles.every((role) => allowed.includes(role))
  if (hasOnly('boundary', 'setting')) return 'control'
  if (hasOnly('boundary', 'setting', 'commit')) return 'commit'
  if (roles.includes('boundary') || roles.includes('commit')) return 'spanning'
  if (roles.includes('procedure')) return 'procedure'
  return hasOnly('query') ? 'query' : 'other'
}

function roleOf([first, second]: Head): Role {
  if (first === 'prepare' && second === 'transaction') return 'commit'
  // They decide about the writes of another transaction.
  if ((first === 'commit' || first === 'rollback') && second === 'prepared') return 'other'
  return ROLES.get(first) ?? 'other'
}

/** @param backslashEscapes Whether a backslash escapes in every string, or only in `e'...'`. */
function readHeads(text: string, backslashEscapes: boolean): Head[] {
  const heads: Head[] = []
  const lastSemicolon = text.lastIndexOf(';')
  let head: Head | undefined
  let isEscapeString = false
  for (let start = skipBlanks(text, 0); start < text.length;) {
    if (head?.length === 2 && start > lastSemicolon) break
    const end = tokenEnd(text, start, backslashEscapes || isEscapeString)
    const token = text.slice(start, end)
    // A string that follows another one continues it.
    isEscapeString = token[0] === "'" ? isEscapeString : (token === 'e' || token === 'E') && text[end] === "'"
    if (token === ';') head = undefined
    else if (!head) heads.push((head = [token.toLowerCase()]))
    else head[1] ??= token.toLowerCase()
    start = skipBlanks(text, end)
  }
  return heads
}

/** Returns the position after a word, a string, a quoted name, or any other character. */
function tokenEnd(text: string, start: number, backslashEscapes: boolean): number {
  const first = text[start]
  if (first === "'" || first === '"') {
    let end = start + 1
    while (end < text.length && text[end] !== first) {
      end += backslashEscapes && first === "'" && text[end] === '\\' ? 2 : 1
    }
    return end + 1
  }
  const tag = first === '$' ? matchAt(DOLLAR_QUOTE, text, start) : undefined
  if (tag === undefined) return start + (matchAt(WORD, text, start)?.length ?? 1)
  const closing = text.indexOf(tag, start + tag.length)
  return closing < 0 ? text.length : closing + tag.length
}

/** Returns the first position from `start` that is no white space or comment. */
function skipBlanks(text: string, start: number): number {
  for (let position = start; ;) {
    const blank = matchAt(BLANK, text, position)
    if (blank !== undefined) position += blank.length
    else if (text.startsWith('/*', position)) position = commentEnd(text, position)
    else return position
  }
}

/** Comments nest. */
function commentEnd(text: string, start: number): number {
  COMMENT_MARK.lastIndex = start + 2
  for (let depth = 1; depth > 0;) {
    const mark = COMMENT_MARK.exec(text)
    if (!mark) return text.length
    depth += mark[0] === '/*' ? 1 : -1
  }
  return COMMENT_MARK.lastIndex
}

function matchAt(pattern: RegExp, text: string, position: number): string | undefined {
  pattern.lastIndex = position
  return pattern.exec(text)?.[0]
}
