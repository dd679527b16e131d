/** Splits a script into its commands. */

export interface Command {
  /** The first tokens, in lower case. */
  readonly head: readonly string[]
  readonly text: string
}

/** Enough for `rollback transaction to savepoint name`. */
const HEAD_LENGTH = 5
const CREATE_ROUTINE = /^create (or replace )?(function|procedure)( |$)/

const BLANK = /[ \t\n\r\f\v]+|--[^\n\r]*/y
const WORD = /[a-zA-Z_\x80-\uffff][\w$\x80-\uffff]*/y
const DOLLAR_QUOTE = /\$(?:[a-zA-Z_\x80-\uffff][\w\x80-\uffff]*)?\$/y
const COMMENT_MARK = /\/\*|\*\//g

/** @param backslashEscapes Whether a backslash escapes in every string, or only in `e'...'`. */
export function readCommands(text: string, backslashEscapes: boolean): Command[] {
  const scanner = new Scanner(text, backslashEscapes)
  const commands: Command[] = []
  while (scanner.position < text.length) {
    const start = scanner.position
    const head = scanner.readCommand()
    if (head.length > 0) commands.push({ head, text: text.slice(start, scanner.position) })
  }
  return commands
}

class Scanner {
  position = 0
  readonly #text: string
  readonly #backslashEscapes: boolean
  readonly #lastSemicolon: number
  #isEscapeString = false

  constructor(text: string, backslashEscapes: boolean) {
    this.#text = text
    this.#backslashEscapes = backslashEscapes
    this.#lastSemicolon = text.lastIndexOf(';')
  }

  /** Moves past the next command and its semicolon, and returns its head. */
  readCommand(): string[] {
    const head: string[] = []
    let depth = 0
    let previous = ''
    for (let token = this.#next(); token && token !== ';'; token = this.#next()) {
      if (head.length < HEAD_LENGTH) head.push(token)
      else if (this.position > this.#lastSemicolon) this.position = this.#text.length
      if (token === '(') depth++
      if (token === ')') depth--
      if (depth === 0 && previous === 'begin' && token === 'atomic' && CREATE_ROUTINE.test(head.join(' '))) {
        this.#skipRoutineBody()
      }
      previous = token
    }
    return head
  }

  /** The body's `end` stands where a command could begin, unlike that of a `case`. */
  #skipRoutineBody(): void {
    let isAtCommand = true
    for (let token = this.#next(); token; token = this.#next()) {
      if (isAtCommand && token === 'end') return
      isAtCommand = token === ';'
    }
  }

  /** Returns the next token in lower case, or '' at the end. */
  #next(): string {
    const start = skipBlanks(this.#text, this.position)
    this.position = tokenEnd(this.#text, start, this.#backslashEscapes || this.#isEscapeString)
    const token = this.#text.slice(start, this.position).toLowerCase()
    // A string that follows another one continues it.
    if (token[0] !== "'") this.#isEscapeString = token === 'e' && this.#text[this.position] === "'"
    return token
  }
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
