/**
 * Whether a transaction has written, as far as its command tags show. It is the only evidence that remains
 * after the server has rolled the transaction back. A write inside a function or a `with` has no such tag.
 */
import type { Command } from './commands.ts'
import { endsTransaction } from './wire.ts'

const CHANGED_ROWS = /^(INSERT \d+|UPDATE|DELETE|MERGE|COPY FROM) [1-9]/
const DDL = /^(CREATE|ALTER|DROP|TRUNCATE|GRANT|REVOKE|COMMENT|REFRESH)\b/

export class SeenWrites {
  #hasWritten = false
  /** The newest one first. */
  #savepoints: { name: string | undefined; hadWritten: boolean }[] = []

  get hasWritten(): boolean {
    return this.#hasWritten
  }

  /** Notes a statement's commands. Each one that has succeeded has a tag. */
  note(tags: readonly string[], commands: readonly Command[]): void {
    tags.forEach((tag, index) => this.#noteCommand(tag, commands[index]?.head ?? []))
  }

  clear(): void {
    this.#hasWritten = false
    this.#savepoints = []
  }

  #noteCommand(tag: string, head: readonly string[]): void {
    const name = head.at(-1)?.replaceAll('"', '')
    if (tag === 'SAVEPOINT') this.#savepoints.unshift({ name, hadWritten: this.#hasWritten })
    else if (tag === 'RELEASE') this.#savepoints = this.#savepointsFrom(name).slice(1)
    else if (tag === 'ROLLBACK' && head.includes('to')) {
      this.#savepoints = this.#savepointsFrom(name)
      this.#hasWritten = this.#savepoints[0]?.hadWritten ?? false
    } else if (endsTransaction(tag)) this.clear()
    // `create table ... as` has the tag of its query.
    else this.#hasWritten ||= CHANGED_ROWS.test(tag) || DDL.test(tag) || head[0] === 'create'
  }

  /** Returns this savepoint and the older ones. An unknown one was set before all that the guard has seen. */
  #savepointsFrom(name: string | undefined) {
    const index = this.#savepoints.findIndex((savepoint) => savepoint.name === name)
    return index < 0 ? [] : this.#savepoints.slice(index)
  }
}
