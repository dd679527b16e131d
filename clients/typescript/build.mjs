/**
 * Builds `dist`: an ES module, and the same in CommonJS for loaders that cannot require one, such as Jest's.
 */
import { execFileSync, execSync } from 'node:child_process'
import { chmodSync, copyFileSync, existsSync, readFileSync, rmSync, writeFileSync } from 'node:fs'

process.chdir(import.meta.dirname)

const compiler = 'node_modules/typescript/bin/tsc'
// `npm pack` in a fresh clone, and `npm install` of a folder or a git URL, come here without the compiler.
if (!existsSync(compiler)) {
  // The settings of the outer npm, such as --dry-run and --global, are not meant for this one.
  const settings = '--include=dev --ignore-scripts --no-audit --no-fund --dry-run=false --global=false'
  execSync(`npm ci --prefix . ${settings}`, { stdio: ['ignore', 2, 2] })
}

rmSync('dist', { recursive: true, force: true })
for (const project of ['tsconfig.json', 'tsconfig.commonjs.json']) {
  execFileSync(process.execPath, [compiler, '--project', project], { stdio: ['ignore', 2, 2] })
}
writeFileSync('dist/commonjs/package.json', '{ "type": "commonjs" }\n')
// Git on Windows may have changed the line endings.
const schema = JSON.stringify(readFileSync('../../sql/schema.sql', 'utf8').replaceAll('\r\n', '\n'))
writeFileSync('dist/client/schema.js', `export const SCHEMA = ${schema}\n`)
writeFileSync('dist/commonjs/client/schema.js', `exports.SCHEMA = ${schema}\n`)
copyFileSync('../../sql/schema.sql', 'dist/schema.sql')
chmodSync('dist/program.js', 0o755)
