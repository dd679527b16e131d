/** The cases that the classifiers of all clients share. */
import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { test } from 'node:test'

// The package does not export it.
const path = new URL('guard/statement.js', import.meta.resolve('fencegate')).href
const { classify } = (await import(path)) as typeof import('../dist/guard/statement.js')

test('each text has the kind that statements.txt gives it', () => {
  const lines = readFileSync('../../behaviour/statements.txt', 'utf8').split('\n')
  const cases = lines.filter((line) => /^\w/.test(line))
  assert.ok(cases.length > 0)
  const wrong = cases.filter((line) => {
    const [, kinds = '', text = ''] = /^(\S+)\s*(.*)/.exec(line) ?? []
    return !kinds.split('|').includes(classify(text.replaceAll('<LF>', '\n').replaceAll('<CR>', '\r')).kind)
  })
  assert.deepEqual(wrong, [])
})

test('a text of many megabytes is read to its end', () => {
  const rows = String.raw`(1, 'a;\n', $$b$$), /* c */ `.repeat(200_000)
  assert.equal(classify(`insert into t values ${rows} (2); commit; select 1`).kind, 'spanning')
})
