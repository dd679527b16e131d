/** Adds to `dist` what the compiler does not write. */
import { copyFileSync, readdirSync, readFileSync, writeFileSync } from 'node:fs'

copyFileSync('../../sql/schema.sql', 'dist/schema.sql')

// The same types for programs in CommonJS: with `module: node16`, TypeScript does not let these import an ES module, although Node.js does.
for (const file of readdirSync('dist', { recursive: true }).filter((name) => name.endsWith('.d.ts'))) {
  const types = readFileSync(`dist/${file}`, 'utf8')
  writeFileSync(`dist/${file.replace(/ts$/, 'cts')}`, types.replaceAll(/(from '\.[\w./]+)\.ts'/g, "$1.cts'"))
}
